//! Tasks for real: namespaces, cgroups, shims, as root.

mod copies;
mod escape;
mod hostile;
mod images;
mod life;
mod options;
mod probe;
mod recovery;
mod support;
