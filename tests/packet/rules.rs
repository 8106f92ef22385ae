//! Installs network policy in the test node.

use aya::maps::LpmTrie;
use aya::maps::lpm_trie::Key;
use ipnet::IpNet;
use mesh_abi::map;
use mesh_abi::net::{Endpoint, TaskInterface};
use mesh_abi::policy::{KEY_DATA_LEN, RuleEntry, peer_key};
use mesh_policy::{Label, Peer, Policy, Rule, RuleList, service_key};

use crate::family;
use crate::world::World;

impl World {
    /// Makes the endpoint `id` a task of `service`, whose policy has the ID `policy`.
    pub fn set_service(&mut self, id: u32, service: &str, policy: u64) {
        let endpoint = self.get::<u32, Endpoint>(map::ENDPOINTS_BY_ID, &id).unwrap();
        self.endpoint(Endpoint {
            policy,
            service: peer_key(&service_key(service)),
            ..endpoint
        });
        if let Some(interface) = self.get::<u32, TaskInterface>(map::TASK_INTERFACES, &endpoint.ifindex) {
            self.put(
                map::TASK_INTERFACES,
                endpoint.ifindex,
                TaskInterface { policy, ..interface },
            );
        }
    }

    /// Makes `policy` the only policy on the node, and applies it to the endpoint `id`.
    pub fn guard(&mut self, id: u32, policy: &Policy) {
        let mut rules: LpmTrie<_, [u8; KEY_DATA_LEN], RuleEntry> = self.map(map::POLICY_RULES);
        for key in rules.keys().map(Result::unwrap).collect::<Vec<_>>() {
            rules.remove(&key).unwrap();
        }
        for (key, entry) in mesh_dataplane::policy::entries(policy) {
            rules
                .insert(&Key::new(key.prefix_len, key.data()), &entry, 0)
                .unwrap();
        }
        self.set_service(id, &policy.service, policy.id);
    }
}

fn in_family(rule: Rule) -> Rule {
    let Peer::Subnet(IpNet::V4(subnet)) = rule.peer else {
        return rule;
    };
    Rule {
        peer: Peer::Subnet(family::subnet(subnet)),
        ..rule
    }
}

/// Builds the network policy for a service with `labels`, with audit mode turned off.
pub fn policy_of(id: u64, service: &str, labels: &[(Label, &str)]) -> Policy {
    let list = |(label, text): &(Label, &str)| RuleList {
        label: *label,
        rules: mesh_policy::parse(*label, text, "")
            .unwrap()
            .into_iter()
            .map(in_family)
            .collect::<Vec<_>>()
            .into(),
        audit: false,
    };
    Policy {
        id,
        service: service.to_owned(),
        lists: labels.iter().map(list).collect(),
    }
}
