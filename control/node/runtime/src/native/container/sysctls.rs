//! Kernel settings of a task's own namespaces.

use std::collections::BTreeMap;
use std::fs;

use super::{SetupError, task_step};

/// Sets them. The process must be in the task's namespaces, and `/proc/sys` writable yet.
pub fn apply(sysctls: &BTreeMap<String, String>) -> Result<(), SetupError> {
    sysctls.iter().try_for_each(|(name, value)| {
        let path = format!("/proc/sys/{}", name.replace('.', "/"));
        fs::write(path, value).map_err(task_step(format!("set sysctl {name}={value}")))
    })
}
