//! Compares planned dataplane operations (interface and eBPF map changes) with golden files. Each scenario starts on an
//! empty node and applies a sequence of desired states.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::{
    DesiredMaps, DeviceOperation, DeviceState, EndpointDevice, HostInterfaces, MapState, ServiceNumbers,
    SliceAllocator, Uplink, finish_devices, prepare_devices, update_maps,
};
use crate::desired::DesiredState;
use crate::interface_names;

/// A simulated node that executes plans without a kernel. Interfaces get consecutive indexes as they are created.
struct Model {
    devices: DeviceState,
    maps: MapState,
    slices: SliceAllocator,
    interfaces: HostInterfaces,
    next_index: u32,
    now: Instant,
}

impl Model {
    fn new() -> Self {
        let uplink = Uplink {
            ifindex: 2,
            mac: [2, 0, 0, 0, 0, 2],
            mtu: 1500,
            addresses: BTreeSet::from([Ipv4Addr::new(192, 0, 2, 11)]),
            subnets: BTreeSet::from(["192.0.2.0/24".parse().unwrap()]),
            is_raw_ip: false,
            ipv6_addresses: Vec::new(),
        };
        Self {
            devices: DeviceState::default(),
            maps: MapState::default(),
            slices: SliceAllocator::new(1 << 20),
            interfaces: HostInterfaces {
                uplinks: BTreeMap::from([("eth0".to_owned(), uplink)]),
                ..HostInterfaces::default()
            },
            next_index: 10,
            now: Instant::now(),
        }
    }

    /// Plans and executes the operations that bring the simulated node to a target state. `to` describes the target
    /// interfaces, and the callback `wanted` returns the target eBPF map contents. Returns the operations as text.
    /// Asserts that planning the same change again yields no operations.
    fn change(&mut self, to: &DeviceState, wanted: impl Fn(&HostInterfaces) -> DesiredMaps) -> Vec<String> {
        let mut steps = Vec::new();
        for operation in prepare_devices(&self.devices, to) {
            self.change_device(&operation, &mut steps);
        }
        let operations = update_maps(
            &self.maps,
            &self.maps,
            &wanted(&self.interfaces),
            &mut self.slices,
            self.now,
        )
        .unwrap();
        for operation in operations {
            self.maps.update(&operation);
            steps.push(operation.to_string());
        }
        for operation in finish_devices(&self.devices, to) {
            self.change_device(&operation, &mut steps);
        }
        self.now += Duration::from_secs(2);
        assert_eq!(&self.devices, to);
        assert_eq!(prepare_devices(&self.devices, to), []);
        assert_eq!(finish_devices(&self.devices, to), []);
        assert_eq!(
            update_maps(
                &self.maps,
                &self.maps,
                &wanted(&self.interfaces),
                &mut self.slices,
                self.now
            ),
            Ok(vec![])
        );
        steps
    }

    fn apply(&mut self, state: &DesiredState) -> Vec<String> {
        crate::validate::validate(state).unwrap();
        let services = ServiceNumbers::of(state);
        self.change(&DeviceState::desired(state, &self.interfaces), |interfaces| {
            DesiredMaps::new(state, interfaces, &services)
        })
    }

    fn leave(&mut self) -> Vec<String> {
        let steps = self.change(&DeviceState::default(), |_| DesiredMaps::default());
        assert_eq!(self.maps, MapState::default());
        assert_eq!(
            self.slices.allocate(1 << 20, self.now).map(|slice| slice.len),
            Ok(1 << 20)
        );
        steps
    }

    fn change_device(&mut self, operation: &DeviceOperation, steps: &mut Vec<String>) {
        let mut add = |device: &str| {
            self.interfaces.indexes.insert(device.to_owned(), self.next_index);
            self.next_index += 1;
        };
        match operation {
            DeviceOperation::AddOverlay(_) => add(interface_names::OVERLAY),
            DeviceOperation::AddHost => add(interface_names::HOST),
            DeviceOperation::AddDns => add(interface_names::DNS),
            DeviceOperation::AddEndpoint(id, _) => add(&interface_names::host_side(*id)),
            DeviceOperation::DeleteEndpoints(ids) => {
                for id in ids {
                    self.interfaces.indexes.remove(&interface_names::host_side(*id));
                }
            }
            _ => {}
        }
        self.devices.update(operation);
        steps.push(operation.to_string());
    }
}

fn state(json: &str) -> DesiredState {
    serde_json::from_str(json).unwrap()
}

fn example() -> DesiredState {
    state(include_str!("golden/web.json"))
}

/// Compares `sections`, each a title and a list of steps, with the golden file `file`. Set `MESH_BLESS=1` to update the
/// file.
fn golden(file: &str, sections: &[(&str, Vec<String>)]) {
    let chapters = sections
        .iter()
        .flat_map(|(title, steps)| [format!("# {title}")].into_iter().chain(steps.clone()));
    let text = chapters.map(|line| line + "\n").collect::<String>();
    let path = format!("{}/src/plan/golden/{file}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("MESH_BLESS").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap();
    assert_eq!(text, expected, "{path} differs; set MESH_BLESS=1 to update it");
}

#[test]
fn service_lifecycle_plans_match_golden_file() {
    let mut model = Model::new();
    let first = example();
    let mut sections = vec![
        ("create", model.apply(&first)),
        ("apply the same state again", model.apply(&first)),
    ];

    let mut second = first.clone();
    second.networks.get_mut(&4097).unwrap().mtu = 1400;
    sections.push(("lower the network MTU", model.apply(&second)));

    second.vips[0].backends.remove(&1);
    second.published[0].backends.remove(&1);
    sections.push(("task 1 is drained", model.apply(&second)));

    second.endpoints.remove(&1);
    sections.push(("task 1 is gone", model.apply(&second)));

    second.node.data_path_port = 4790;
    sections.push(("change the overlay port", model.apply(&second)));

    sections.push(("remove everything", model.leave()));
    golden("service.txt", &sections);
}

#[test]
fn endpoint_replacement_plan_matches_golden_file() {
    let mut model = Model::new();
    let mut first = example();
    let mut sections = vec![("create", model.apply(&first))];
    let mut endpoint = first.endpoints.remove(&1).unwrap();
    endpoint.address = "10.0.1.9".parse().unwrap();
    first.endpoints.insert(77, endpoint);
    for backends in [&mut first.vips[0].backends, &mut first.published[0].backends] {
        backends.remove(&1);
        backends.insert(77);
    }
    sections.push(("replace", model.apply(&first)));
    sections.push(("remove everything", model.leave()));
    golden("replace.txt", &sections);
}

#[test]
fn one_map_entry_is_added_when_uplink_gets_new_address() {
    let mut model = Model::new();
    let wanted = example();
    model.apply(&wanted);
    let uplink = model.interfaces.uplinks.get_mut("eth0").unwrap();
    uplink.addresses.insert(Ipv4Addr::new(192, 0, 2, 99));
    let mut sections = vec![("add an uplink address", model.apply(&wanted))];
    model
        .interfaces
        .uplinks
        .get_mut("eth0")
        .unwrap()
        .addresses
        .remove(&Ipv4Addr::new(192, 0, 2, 99));
    sections.push(("remove the uplink address", model.apply(&wanted)));
    sections.push(("remove everything", model.leave()));
    golden("address.txt", &sections);
}

#[test]
fn modified_or_deleted_map_entries_are_repaired() {
    let mut model = Model::new();
    let wanted = example();
    model.apply(&wanted);
    let keys: Vec<_> = model.maps.entries.keys().copied().collect();
    for key in keys {
        let before = model.maps.clone();
        model.maps.entries.remove(&key);
        assert_eq!(model.apply(&wanted).len(), 1, "{key}");
        assert_eq!(model.maps, before);
    }
    let (key, placed) = model.maps.frontends.iter_mut().next().unwrap();
    let key = *key;
    placed.backends[0] = 0;
    assert_eq!(model.apply(&wanted).len(), 1, "{key}");
    assert_eq!(model.maps.frontends[&key].backends, [1, 2]);
}

#[test]
fn traffic_for_address_of_ended_task_is_redirected_to_service() {
    use crate::desired::{KeptAddresses, KeptFor};

    let (mut model, mut state) = (Model::new(), example());
    state.published.clear();
    model.apply(&state);
    let ended = state.endpoints.remove(&2).unwrap();
    state.vips[0].backends.remove(&2);
    state.kept_addresses.push(KeptAddresses {
        vni: ended.vni,
        service: state.vips[0].service.clone(),
        leads_to: KeptFor::Vip(state.vips[0].address),
        given_up: [ended.address].into(),
        members: [state.endpoints[&1].address].into(),
    });
    let mut sections = vec![("task 2 has ended", model.apply(&state))];

    state.kept_addresses[0].leads_to = KeptFor::Backends(state.vips.remove(0).backends);
    sections.push(("the service has no VIP", model.apply(&state)));

    state.kept_addresses[0].given_up.clear();
    state.endpoints.insert(3, ended);
    sections.push(("task 3 gets the address", model.apply(&state)));
    golden("kept.txt", &sections);
}

#[test]
fn orphan_veths_are_deleted_before_creating_new_ones() {
    let mut model = Model::new();
    let wanted = example();
    let orphan = EndpointDevice {
        netns: PathBuf::new(),
        inside: String::new(),
        mac: None,
        address: None,
        ipv6_address: None,
        mtu: 0,
        gateway: None,
        replies: None,
        dns_route: false,
        up: true,
    };
    // Give the node two leftover veth pairs that are not connected to any task. The plan must delete the pair of
    // endpoint 99, which is not in the desired state. It must recreate the pair of endpoint 1, which is in the desired
    // state.
    model
        .devices
        .endpoints
        .extend([(99, orphan.clone()), (1, orphan)]);
    let steps = model.apply(&wanted);
    let position = |text: &str| steps.iter().position(|step| step.starts_with(text));
    assert!(position("delete veth mv1 mv63").unwrap() < position("add veth mv1").unwrap());
}

#[test]
fn plan_for_adding_vip_has_exactly_one_operation() {
    let mut model = Model::new();
    let mut wanted = example();
    for index in 0..200_u8 {
        let mut vip = wanted.vips[0].clone();
        vip.address = Ipv4Addr::new(10, 0, 1, 50 + index).into();
        vip.service = format!("service-{index}");
        wanted.vips.push(vip);
    }
    let last = wanted.vips.pop().unwrap();
    model.apply(&wanted);
    wanted.vips.push(last);
    assert_eq!(model.apply(&wanted).len(), 1);
}

#[test]
fn diff_of_desired_states_omits_unchanged_services() {
    let (old, mut new) = (example(), example());
    new.endpoints.insert(3, old.endpoints[&2].clone());
    new.vips.push(crate::desired::Vip {
        service: "db".to_owned(),
        backends: [3].into(),
        proxied: None,
        hold: None,
        ..old.vips[0]
    });
    let super::Change { before, after } = super::Change::between(&old, &new, std::iter::empty()).unwrap();
    assert_eq!(
        [before, after].map(|part| (part.endpoints.len(), part.vips.len(), part.published.len())),
        [(0, 0, 0), (1, 1, 0)]
    );
}
