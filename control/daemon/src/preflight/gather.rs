//! Observes the machine for the preflight, without changing it.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use mesh_dataplane::{VerifiedPrograms, check_kernel};
use mesh_model::encryption::TUNNEL_PORT;
use mesh_model::port::Protocol;
use mesh_model::spec::ClusterSpec;
use mesh_runtime::native::{find_runtime, missing_controllers};
use mesh_runtime::sockets::PortHolder;

use super::{Cgroups, Facts, Kernel, Needs, Port};
use crate::active_node::dataplane_config;
use crate::config::Config;
use crate::runtime_choice::{NodeRuntime, has_engine};

/// Returns the facts about this machine, and the eBPF programs if the kernel accepts them. Blocks while the verifier
/// runs.
pub fn gather(config: &Config, needs: &Needs) -> (Facts, Option<VerifiedPrograms>) {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let (kernel, programs) = load_programs(config);
    let missing_runtime = match needs.runtime {
        NodeRuntime::Native => find_runtime(&config.oci_runtime)
            .is_err()
            .then(|| config.oci_runtime.clone()),
        NodeRuntime::Docker => (!has_engine(config)).then(|| config.docker_socket.clone()),
    };
    let facts = Facts {
        kernel,
        is_realtime: read("/proc/sys/kernel/version").contains(" PREEMPT_RT "),
        cgroups: missing_controllers().map_or(Cgroups::NoV2, Cgroups::Without),
        missing_runtime,
        selinux_enforces: read("/sys/fs/selinux/enforce").trim() == "1",
        lacks_tun: !Path::new("/dev/net/tun").exists(),
        taken_ports: taken_ports(config, needs),
    };
    (facts, programs)
}

fn load_programs(config: &Config) -> (Kernel, Option<VerifiedPrograms>) {
    let tcx = check_kernel().is_err();
    // The verifier needs the kernel's own types to recognise a global function's argument as the packet context
    // (`btf_is_prog_ctx_type` in `kernel/bpf/btf.c`).
    let btf = !Path::new("/sys/kernel/btf/vmlinux").exists();
    if tcx || btf {
        return (Kernel::Lacks { tcx, btf }, None);
    }
    match VerifiedPrograms::load(&dataplane_config(config)) {
        Ok(programs) => {
            let xdp_error = programs.xdp_error.as_ref().map(ToString::to_string);
            (
                xdp_error.map_or(Kernel::Accepts, Kernel::RejectsXdp),
                Some(programs),
            )
        }
        Err(error) => (Kernel::Rejects(error.to_string()), None),
    }
}

fn taken_ports(config: &Config, needs: &Needs) -> Vec<(Port, PortHolder)> {
    // A dataplane that is in place holds the ports itself, together with its daemon and helpers.
    if dataplane_config(config).is_in_place() {
        return Vec::new();
    }
    let vxlan = needs
        .data_path_port
        .unwrap_or(ClusterSpec::default().data_path_port);
    let udp = |port| (SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)), Protocol::Udp);
    let ports = [
        (Port::Management(needs.listen), (needs.listen, Protocol::Tcp)),
        (Port::Vxlan(vxlan), udp(vxlan)),
        (Port::Tunnel(TUNNEL_PORT), udp(TUNNEL_PORT)),
    ];
    let is_own =
        |holder: &PortHolder| matches!(holder, PortHolder::Process { pid, .. } if *pid == std::process::id());
    let held = ports
        .into_iter()
        .filter_map(|(port, (at, protocol))| Some((port, PortHolder::find(at, protocol)?)));
    held.filter(|(_, holder)| !is_own(holder)).collect()
}
