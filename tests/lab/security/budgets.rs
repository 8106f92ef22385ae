//! Tests that an owner which exhausts its share of a resource disturbs no other owner.

mod disk;
mod dns;
mod flows;
mod manager;
