//! Tests access control, network policy, secrets, encryption and the limits on shared resources.

mod at_rest;
mod budgets;
mod encryption;
mod policy;
mod policy_bypass;
mod remote_access;
mod secrets;
mod unauthenticated;
mod unprivileged_users;
