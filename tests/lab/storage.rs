//! Tests volumes, backups and the state on a node's disk.

mod cluster_backup;
mod disk_faults;
mod large_writes;
mod manager_recovery;
mod repository;
mod state_files;
mod volumes;
