//! Applies a desired state to the node. [`crate::plan`] computes the differences from the kernel's state, and this
//! module executes them through netlink ([`crate::devices`]) and BPF ([`crate::bpf`]).

mod host_interfaces;
mod map_updates;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::StreamExt;
use futures_util::stream;
use mesh_abi::ipv6::Settings;
use tokio::sync::watch;

use self::map_updates::Part;
use crate::bpf::maps::Maps;
use crate::bpf::names::NameMaps;
use crate::bpf::pins::Pins;
use crate::bpf::programs::Programs;
use crate::bpf::xdp::{XdpMode, XdpStatus};
use crate::desired::{DesiredState, Encryption, EndpointId};
use crate::devices::{DeviceError, Devices, gateway_netns, proxy_netns, set_host_sysctls};
use crate::error::{ApplyErrors, DataplaneError};
use crate::held_ports::HeldPorts;
use crate::host;
use crate::interface_names;
use crate::netlink::NetEvent;
use crate::netns::Netns;
use crate::plan::{
    self, Attachment, DeviceOperation, DeviceState, HostInterfaces, MapOperation, MapState, ServiceNumbers,
    SliceAllocator, Uplink,
};
use crate::policy::PolicyMaps;
use crate::reserved_ports::ReservedPorts;
use crate::steering::Steering;
use crate::validate::{Problem, remove_invalid};

/// Maximum number of endpoints created or configured concurrently.
const MAX_CONCURRENT_ENDPOINTS: usize = 16;

/// Summary of the changes made by an `apply` or `resync`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Descriptions of the operations on interfaces and programs, in execution order.
    pub devices: Vec<String>,
    /// Operations on the BPF maps, in execution order.
    pub maps: Vec<MapOperation>,
    /// Number of writes to the `POLICY_RULES` map.
    pub policy_writes: u64,
    /// Validation problems of the desired state. The invalid entries were skipped.
    pub left_out: Vec<Problem>,
    /// Number of repair operations. A repair is needed when another process has changed interfaces, programs or map
    /// entries. Only a resync sets this field.
    pub healed: u64,
}

impl Report {
    /// Returns whether no operations were needed.
    pub fn is_empty(&self) -> bool {
        self.devices.is_empty() && self.maps.is_empty() && self.policy_writes == 0
    }
}

/// The most recently applied desired state.
#[derive(Debug, Clone, Default)]
pub struct Applied {
    /// The desired state that was last applied. It is `None` before the first call to `apply`, and after a call to
    /// `leave`.
    pub state: Option<Arc<DesiredState>>,
    /// The numeric IDs assigned to the names of the services in `state`.
    pub services: Arc<ServiceNumbers>,
}

impl Applied {
    /// Returns the IPv6 settings of `state`, which are zero if IPv6 is off.
    pub fn ipv6_settings(&self) -> Settings {
        self.state
            .as_ref()
            .map_or_default(|state| state.node.ipv6_settings())
    }
}

/// Reconciles a node's interfaces, eBPF programs and BPF maps with the desired state.
///
/// The reconciler caches the kernel's state so that small changes are cheap. The cache is empty at startup, so the
/// first `apply` reads everything from the kernel. This is how it adopts or deletes the leftovers of a crashed meshd
/// process.
pub struct Reconciler {
    run_dir: PathBuf,
    pins: Pins,
    pub devices: Devices,
    programs: Programs,
    maps: Maps,
    policies: PolicyMaps,
    pub steering: Steering,
    /// BPF maps holding the DNS records with which the eBPF programs answer queries.
    pub names: NameMaps,
    reserved_ports: ReservedPorts,
    held_ports: HeldPorts,
    /// The most recently applied state. Subscribers can read it without waiting for the reconciler's lock.
    pub applied: watch::Sender<Applied>,
    /// The eBPF programs that are currently attached to interfaces. Unlike the cached interface state in
    /// `cached_devices`, this set is kept after a reconciliation fails.
    attached: BTreeSet<Attachment>,
    /// Cached interface state. `None` at startup and after an error.
    cached_devices: Option<DeviceState>,
    /// Cached contents of the BPF maps, and the allocator that assigns space for the load balancer's backend lists.
    /// `None` at startup and after an error.
    cached_maps: Option<(MapState, SliceAllocator)>,
    /// Cached uplinks and interface indexes. `None` at startup and after an error.
    cached_interfaces: Option<HostInterfaces>,
    /// The problems that validation found in the most recently applied desired state. The reconciler logs the problems
    /// only when this list changes.
    left_out: Vec<Problem>,
    /// Configured uplinks that did not exist at the last reconciliation.
    missing_uplinks: Vec<String>,
    /// Overlay MTU for each peer whose path MTU is lower than the uplink's MTU.
    pub tunnel_mtus: BTreeMap<Ipv4Addr, u32>,
    /// Name and properties of the network interface that carries this node's overlay traffic. Always `None` if IPsec is
    /// in use, because the eBPF programs then cannot see the tunnel packets on that interface.
    pub tunnel_uplink: Option<(String, Uplink)>,
    xdp: XdpMode,
    /// Interface index of the uplink on which XDP was last configured. XDP is configured only once per uplink, because
    /// some NICs reset their link when a program is attached.
    xdp_uplink: Option<u32>,
    /// The XDP mode in effect.
    pub xdp_status: watch::Sender<Option<XdpStatus>>,
    /// Total number of repair operations. A repair is needed when another process changes the dataplane's interfaces,
    /// programs or map entries.
    pub healed: Arc<AtomicU64>,
}

impl Reconciler {
    /// Creates a reconciler that has not applied a state yet. `attached` lists the eBPF programs that a previous meshd
    /// process left attached to interfaces.
    pub fn new(
        netns: &Netns,
        run_dir: &Path,
        programs: Programs,
        maps: Maps,
        attached: BTreeSet<Attachment>,
        xdp: XdpMode,
    ) -> Result<Self, DataplaneError> {
        let pins = Pins::new(run_dir);
        set_host_sysctls(netns)?;
        Ok(Self {
            run_dir: run_dir.to_owned(),
            devices: Devices::open(netns, run_dir)?,
            programs,
            maps,
            policies: PolicyMaps::open(&pins)?,
            steering: Steering::open(&pins)?,
            names: NameMaps::open(&pins)?,
            tunnel_mtus: host_interfaces::tunnel_mtus(&pins)?,
            pins,
            reserved_ports: ReservedPorts::new(netns, run_dir),
            held_ports: HeldPorts::new(netns),
            applied: watch::Sender::default(),
            attached,
            cached_devices: None,
            cached_maps: None,
            cached_interfaces: None,
            left_out: Vec::new(),
            missing_uplinks: Vec::new(),
            xdp,
            tunnel_uplink: None,
            xdp_uplink: None,
            xdp_status: watch::Sender::default(),
            healed: Arc::default(),
        })
    }

    /// Applies `state`. If possible, processes only the part that differs from the previous state.
    pub async fn apply(&mut self, mut state: DesiredState) -> Result<Report, ApplyErrors> {
        state.set_gateway_netns(gateway_netns(&self.run_dir));
        if let Some(part) = self.changed_part(&state) {
            self.left_out.clear();
            let numbers_are_unchanged = self.store_applied(state, &part);
            return self.reconcile(numbers_are_unchanged.then_some(part)).await;
        }
        let left_out = remove_invalid(&mut state)?;
        if left_out != self.left_out {
            for problem in &left_out {
                tracing::warn!(%problem, "skipped invalid entry in the desired network state");
            }
            self.left_out.clone_from(&left_out);
        }
        if self
            .applied
            .borrow()
            .state
            .as_ref()
            .is_some_and(|old| old.node != state.node)
        {
            // The host's settings and the cached uplinks depend on the node's address, port and list of uplinks.
            self.clear_cache();
        }
        let services = Arc::new(ServiceNumbers::of(&state));
        self.applied.send_replace(Applied {
            state: Some(Arc::new(state)),
            services,
        });
        match self.reconcile(None).await {
            Ok(report) => Ok(Report { left_out, ..report }),
            Err(failure) => Err(ApplyErrors { left_out, ..failure }),
        }
    }

    /// Discards the cached state, reads everything from the kernel and repairs any differences.
    pub async fn resync(&mut self) -> Result<Report, ApplyErrors> {
        let was_cached = self.cached_devices.is_some() && self.cached_maps.is_some();
        self.clear_cache();
        let (attached, errors) = self.programs.upgrade_links(self.pins.attachments()?);
        self.attached = attached;
        let mut report = self.reconcile(None).await?;
        let names = self.names.repair()?;
        if was_cached {
            report.healed = names
                + report.policy_writes
                + u64::try_from(report.devices.len() + report.maps.len()).unwrap_or(u64::MAX);
            self.healed.fetch_add(report.healed, Ordering::Relaxed);
        }
        ApplyErrors::check(report, errors.into_iter().map(DataplaneError::from).collect())
    }

    /// Returns whether `event` may affect an uplink.
    pub fn affects_uplinks(&self, event: &NetEvent) -> bool {
        let Some(state) = self.applied.borrow().state.clone() else {
            return false;
        };
        let uplinks = &state.node.uplinks;
        match event {
            NetEvent::Link(name) | NetEvent::LinkGone(name) => uplinks.contains(name),
            NetEvent::Addresses(index) => self
                .cached_interfaces
                .as_ref()
                .is_none_or(|known| known.uplinks.values().any(|uplink| uplink.ifindex == *index)),
        }
    }

    /// Handles a change to the node's uplink interfaces. Reads those interfaces from the kernel again, then reapplies
    /// the most recent desired state.
    pub async fn uplinks_changed(&mut self) -> Result<Report, ApplyErrors> {
        self.cached_interfaces = None;
        let on_uplinks: BTreeSet<_> = self
            .attached
            .iter()
            .filter(|at| at.hook.is_on_uplink())
            .cloned()
            .collect();
        // Check which eBPF programs are still attached to the uplink interfaces. An interface that was deleted and
        // recreated has lost its programs.
        let (still_attached, errors) = self.programs.upgrade_links(on_uplinks.clone());
        self.attached
            .retain(|at| !on_uplinks.contains(at) || still_attached.contains(at));
        if let Some(devices) = &mut self.cached_devices {
            devices.attached.clone_from(&self.attached);
        }
        let report = self.reconcile(None).await?;
        ApplyErrors::check(report, errors.into_iter().map(DataplaneError::from).collect())
    }

    /// Sets the sysctls, the route and the routing rule that the dataplane needs on the host. Does nothing until the
    /// first desired state has been applied. Continues after errors and returns all of them. Settings that are already
    /// correct cause no netlink notification.
    pub async fn apply_host_settings(&self) -> Vec<DataplaneError> {
        let Some(state) = self.applied.borrow().state.clone() else {
            return Vec::new();
        };
        let netlink = self.devices.netlink();
        let sysctls = set_host_sysctls(netlink.netns()).map_err(DataplaneError::from);
        let mut uplinks = self
            .cached_interfaces
            .iter()
            .flat_map(|known| known.uplinks.values());
        let source = uplinks.find_map(|uplink| uplink.ipv6_addresses.first().copied());
        let route = self
            .devices
            .route_to_tasks(&state.node, source)
            .await
            .map_err(Into::into);
        let rule = netlink
            .restrict_port_to_root(Some(state.node.data_path_port), &state.node.uplinks)
            .await
            .map_err(Into::into);
        [sysctls, route, rule]
            .into_iter()
            .filter_map(Result::err)
            .collect()
    }

    fn clear_cache(&mut self) {
        (self.cached_devices, self.cached_maps, self.cached_interfaces) = (None, None, None);
        self.policies.clear_cache();
        self.steering.clear_cache();
    }

    /// Updates the kernel to match the most recent desired state. `part` describes an incremental change to that state.
    /// If it is given, only the changed entries are compared and updated.
    async fn reconcile(&mut self, part: Option<Part>) -> Result<Report, ApplyErrors> {
        let Some(whole) = self.applied.borrow().state.clone() else {
            return Ok(Report::default());
        };
        let (state, replaced) = part.map_or_else(
            || (Arc::clone(&whole), None),
            |part| (Arc::new(part.change.after), Some(part.replaced)),
        );
        let mut report = Report::default();
        let mut errors = Vec::new();
        let interfaces = self.interfaces(&state).await?;
        let state = self.without_missing_uplinks(state, &interfaces);

        let mut desired = DeviceState::desired(&state, &interfaces);
        let is_uncached = self.cached_devices.is_none();
        let mut observed = self.observe_devices(&state).await?;
        let mut operations = plan::prepare_devices(&observed, &desired);
        let first = operations
            .iter()
            .position(DeviceOperation::creates_endpoint)
            .unwrap_or(operations.len());
        let endpoints = operations.split_off(first);
        for operation in operations {
            let done = self.change_device(&operation).await;
            if let (DeviceOperation::AddEncryption, Err(error)) = (&operation, &done) {
                errors.extend(without_encryption(&state, &mut desired, error));
                continue;
            }
            record(done, &operation, &mut observed, &mut report, &mut errors);
        }
        if is_uncached {
            // This must follow the creation of `mesh-host` above, because the route to the tasks uses that interface.
            errors.extend(self.apply_host_settings().await);
        }
        for (done, operation) in self.create_endpoints(endpoints).await {
            if !record(done, &operation, &mut observed, &mut report, &mut errors)
                && let DeviceOperation::AddEndpoint(id, _) = operation
            {
                skip_endpoint(&mut desired, id);
            }
        }
        let indexes = if report.devices.is_empty() && !interfaces.indexes.is_empty() {
            interfaces.indexes
        } else {
            self.devices.indexes().await?
        };
        let xdp_tested = self
            .xdp_uplink
            .filter(|_| self.xdp_status.borrow().as_ref().is_some_and(|it| it.is_tested));
        let interfaces = HostInterfaces {
            indexes,
            xdp_tested,
            tunnel_mtus: self.tunnel_mtus.clone(),
            ..interfaces
        };
        // Install the policies first, so that no endpoint or published port refers to a missing policy.
        let policies = crate::policy::wanted(&state, &whole);
        errors.extend(self.install_policies(&policies, &state));
        match self.update_maps(&state, replaced.as_ref(), &interfaces, &mut report) {
            Ok(()) => errors.extend(
                self.policies
                    .remove_others(&policies)
                    .err()
                    .map(DataplaneError::from),
            ),
            Err(error) => errors.push(error),
        }
        report.policy_writes = std::mem::take(&mut self.policies.writes);
        if report.policy_writes > 0 {
            errors.extend(self.maps.invalidate_flow_cache().err().map(DataplaneError::from));
        }
        self.follow_tunnel_uplink(&state.node, &interfaces);

        for operation in plan::finish_devices(&observed, &desired) {
            if let DeviceOperation::SwitchOn(own) = operation
                && errors
                    .iter()
                    .any(|error| matches!(error, DataplaneError::Endpoint { id, .. } if *id == own))
            {
                continue;
            }
            let done = self.change_device(&operation).await;
            record(done, &operation, &mut observed, &mut report, &mut errors);
        }
        errors.extend(self.steer(&whole, &interfaces).await.err());
        self.cached_interfaces = Some(interfaces);
        if is_uncached || !report.devices.is_empty() {
            errors.extend(self.delete_unused_namespaces(Some(&whole)));
        }
        errors.extend(self.reserve_ports(&whole).err());
        errors.extend(
            self.held_ports
                .set(&whole.published)
                .err()
                .map(DataplaneError::from),
        );
        self.attached.clone_from(&observed.attached);
        self.cached_devices = Some(observed);
        if !errors.is_empty() {
            self.clear_cache();
        }
        ApplyErrors::check(report, errors)
    }

    /// Deletes the namespaces of the gateway and the request proxy, unless `state` needs them.
    fn delete_unused_namespaces(&self, state: Option<&DesiredState>) -> Vec<DataplaneError> {
        let gateway = state
            .is_none_or(|it| !it.has_gateway())
            .then(|| gateway_netns(&self.run_dir));
        let proxy = state
            .is_none_or(|it| !it.request_proxy)
            .then(|| proxy_netns(&self.run_dir));
        let errors = gateway
            .iter()
            .chain(&proxy)
            .filter_map(|path| Netns::delete(path).err());
        errors.map(|error| DeviceError::from(error).into()).collect()
    }

    fn reserve_ports(&self, state: &DesiredState) -> Result<(), DataplaneError> {
        let mut ports = self.reserved_ports.overlapping_egress_ports()?;
        ports.extend(state.published.iter().map(|port| port.published.get()));
        self.reserved_ports.set(&ports)
    }

    /// Returns the cached interface state, or reads it from the kernel if there is none.
    async fn observe_devices(&mut self, state: &DesiredState) -> Result<DeviceState, DataplaneError> {
        if let Some(known) = self.cached_devices.take() {
            return Ok(known);
        }
        let mut observed = self.devices.observe(Some(state)).await?;
        observed.attached.clone_from(&self.attached);
        Ok(observed)
    }

    /// Creates or configures the veth pairs of tasks. The operations run concurrently, because each spends most of its
    /// time waiting for the kernel.
    async fn create_endpoints(
        &self,
        operations: Vec<DeviceOperation>,
    ) -> Vec<(Result<(), DataplaneError>, DeviceOperation)> {
        let make = |operation: DeviceOperation| async {
            let done = match &operation {
                DeviceOperation::AddEndpoint(id, device) => self.devices.add_endpoint(*id, device).await,
                DeviceOperation::ConfigureEndpoint(id, device) => {
                    self.devices.configure_endpoint(*id, device).await
                }
                _ => Ok(()),
            };
            let id = operation.endpoint().unwrap_or(0);
            (done.map_err(|error| of_endpoint(id, error)), operation)
        };
        stream::iter(operations)
            .map(make)
            .buffered(MAX_CONCURRENT_ENDPOINTS)
            .collect()
            .await
    }

    async fn change_device(&mut self, operation: &DeviceOperation) -> Result<(), DataplaneError> {
        let devices = &self.devices;
        let named = |id: EndpointId| move |error| of_endpoint(id, error);
        match operation {
            DeviceOperation::AddOverlay(overlay) => devices.add_overlay(*overlay).await?,
            DeviceOperation::AddEncryption => devices.add_encryption().await?,
            DeviceOperation::AddHost => {
                let has_ipv6 = self
                    .applied
                    .borrow()
                    .state
                    .as_ref()
                    .is_some_and(|it| it.node.ipv6.is_some());
                devices.add_host(has_ipv6).await?;
            }
            DeviceOperation::AddDns => devices.add_dns().await?,
            DeviceOperation::AddEndpoint(id, device) => {
                devices.add_endpoint(*id, device).await.map_err(named(*id))?;
            }
            DeviceOperation::ConfigureEndpoint(id, device) => {
                devices
                    .configure_endpoint(*id, device)
                    .await
                    .map_err(named(*id))?;
            }
            DeviceOperation::SwitchOn(id) => devices.bring_up_endpoint(*id).await.map_err(named(*id))?,
            DeviceOperation::DeleteEndpoints(ids) => {
                devices.delete_endpoints(ids).await?;
                let gone: BTreeSet<String> = ids.iter().copied().map(interface_names::host_side).collect();
                self.unpin(|interface| gone.contains(interface))?;
            }
            DeviceOperation::DeleteEncryption => {
                devices.netlink().delete_link(interface_names::ENCRYPTION).await?;
                self.unpin(|interface| interface == interface_names::ENCRYPTION)?;
            }
            DeviceOperation::DeleteHost => {
                devices.netlink().delete_link(interface_names::HOST).await?;
                self.unpin(|interface| {
                    [interface_names::HOST, interface_names::HOST_PEER].contains(&interface)
                })?;
            }
            DeviceOperation::DeleteDns => {
                devices.delete_dns().await?;
                self.unpin(|interface| interface == interface_names::DNS)?;
            }
            DeviceOperation::DeleteOverlay => {
                devices.netlink().delete_link(interface_names::OVERLAY).await?;
                self.unpin(|interface| interface == interface_names::OVERLAY)?;
            }
            DeviceOperation::Attach(at) => self.programs.attach(at)?,
            DeviceOperation::Detach(at) => self.programs.detach(at)?,
        }
        Ok(())
    }

    /// Removes the pinned BPF links of the interfaces for which `is_gone` returns true.
    fn unpin(&mut self, is_gone: impl Fn(&str) -> bool) -> Result<(), DataplaneError> {
        for at in self
            .pins
            .attachments()?
            .into_iter()
            .filter(|at| is_gone(&at.interface))
        {
            self.programs.detach(&at)?;
        }
        Ok(())
    }

    /// Removes everything that the dataplane owns on this node. Continues after errors and returns all of them.
    pub async fn leave(&mut self) -> Vec<DataplaneError> {
        let mut errors = Vec::new();
        self.applied.send_replace(Applied::default());
        match self.devices.observe(None).await {
            Ok(mut observed) => {
                // Always delete the DNS server's network namespace, the encryption TAP device and `mesh-host`. To do
                // so, mark them as present. `observe` may have reported one as missing because it is only partly set
                // up, for example when the TAP device is down.
                (observed.dns, observed.encryption, observed.host) = (true, true, true);
                observed.attached = self.pins.attachments().unwrap_or_default();
                for operation in plan::finish_devices(&observed, &DeviceState::default()) {
                    errors.extend(self.change_device(&operation).await.err());
                }
            }
            Err(error) => errors.push(error.into()),
        }
        errors.extend(
            self.devices
                .netlink()
                .restrict_port_to_root(None, &[])
                .await
                .err()
                .map(DataplaneError::from),
        );
        errors.extend(
            host_interfaces::set_own_number(self.devices.netlink(), None)
                .await
                .err(),
        );
        errors.extend(self.reserved_ports.clear());
        errors.extend(self.held_ports.set(&[]).err().map(DataplaneError::from));
        errors.extend(self.pins.remove_all().into_iter().map(DataplaneError::from));
        errors.extend(self.delete_unused_namespaces(None));
        let folder = self.run_dir.join("netns");
        if fs::read_dir(&folder).is_ok_and(|mut entries| entries.next().is_none()) {
            errors.extend(host::remove_dir(&folder).err().map(DataplaneError::from));
        }
        self.clear_cache();
        errors
    }
}

fn of_endpoint(id: EndpointId, error: DeviceError) -> DataplaneError {
    DataplaneError::Endpoint {
        id,
        source: Box::new(DataplaneError::Device(error)),
    }
}

/// Records the result of an interface operation and returns whether it succeeded. A success is applied to the cached
/// state `devices` and listed in `report`. A failure is added to `errors`.
fn record(
    done: Result<(), DataplaneError>,
    operation: &DeviceOperation,
    devices: &mut DeviceState,
    report: &mut Report,
    errors: &mut Vec<DataplaneError>,
) -> bool {
    match done {
        Ok(()) => {
            devices.update(operation);
            report.devices.push(operation.to_string());
            true
        }
        Err(error) => {
            errors.push(error);
            false
        }
    }
}

fn skip_endpoint(devices: &mut DeviceState, id: EndpointId) {
    devices.endpoints.remove(&id);
    let host_side = interface_names::host_side(id);
    devices.attached.retain(|at| at.interface != host_side);
}

/// Handles a failure to create the TAP device that carries encrypted traffic. Updates `devices` so that no eBPF program
/// is attached to the TAP device. Returns one error for each local endpoint that needs encryption.
fn without_encryption(
    state: &DesiredState,
    devices: &mut DeviceState,
    error: &DataplaneError,
) -> Vec<DataplaneError> {
    devices
        .attached
        .retain(|at| at.interface != interface_names::ENCRYPTION);
    let encrypted = devices.endpoints.keys().filter(|id| {
        state.node.encryption >= Encryption::Sent || state.endpoints.get(*id).is_some_and(|it| it.encrypted)
    });
    let source = || {
        Box::new(DataplaneError::Background {
            what: "encryption",
            source: std::io::Error::other(error.to_string()),
        })
    };
    encrypted
        .map(|id| DataplaneError::Endpoint {
            id: *id,
            source: source(),
        })
        .collect()
}
