//! Caches the JSON of each service, because converting and encoding takes most of the time of `GET /services`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use mesh_convert::{service, service_status};
use mesh_core::object::Service;
use mesh_core::store::Store;

/// A cache of the JSON encoding of each service.
///
/// The key is the memory address of the `Service`. The store allocates a new `Service` on every change, so a changed
/// service misses the cache. The `Weak` keeps the address from being reused.
#[derive(Default)]
pub struct ServiceCache(HashMap<usize, (Weak<Service>, Vec<u8>)>);

impl ServiceCache {
    /// Removes each cache entry whose `Service` has been dropped.
    pub fn prune(&mut self) {
        self.0.retain(|_, (service, _)| service.strong_count() > 0);
    }

    /// Appends the JSON object of the service `found` to `text`. If `status` is true, the object includes the service's
    /// current task counts.
    pub fn write(
        &mut self,
        text: &mut Vec<u8>,
        found: &Arc<Service>,
        store: &Store,
        status: bool,
    ) -> serde_json::Result<()> {
        let key = Arc::as_ptr(found).addr();
        let (_, json) = self.0.entry(key).or_insert_with(|| (Arc::downgrade(found), Vec::new()));
        if json.is_empty() {
            *json = serde_json::to_vec(&service::show(found, store))?;
            json.pop();
        }
        // The cached JSON lacks its closing brace, so that `ServiceStatus` can be appended.
        text.extend_from_slice(json);
        if status {
            text.extend_from_slice(br#","ServiceStatus":"#);
            serde_json::to_writer(&mut *text, &service_status::counts(found, store))?;
        }
        text.push(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_api::engine::service::Service as WireService;
    use mesh_core::testing::{VirtualCluster, service_spec};
    use serde_json::Value;

    use super::*;

    #[test]
    fn cached_json_is_updated_when_service_or_tasks_change() {
        let (mut cluster, mut cache) = (VirtualCluster::new(1, 1), ServiceCache::default());
        let id = cluster.create_service(service_spec("web", 1)).unwrap();
        let mut check = |store: &Store| {
            let found = store.service(id).unwrap();
            for status in [false, true, false] {
                let service_status = status.then(|| service_status::counts(found, store));
                let expected =
                    serde_json::to_value(WireService { service_status, ..service::show(found, store) });
                let mut text = Vec::new();
                cache.write(&mut text, found, store, status).unwrap();
                assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), expected.unwrap());
            }
        };
        for replicas in [2, 3] {
            cluster.scale_service(id, replicas).unwrap();
            check(&cluster.store);
            cluster.run_for(Duration::from_secs(10));
            check(&cluster.store);
        }
        drop(cluster);
        cache.prune();
        assert!(cache.0.is_empty());
    }
}
