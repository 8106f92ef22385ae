//! Entry points of the programs, and the code that belongs to one attachment point. `mesh_abi::program` lists where
//! each program is attached.
#![expect(clippy::needless_pass_by_value, reason = "aya's macros define the signatures of the entry points")]

mod egress;
mod fabric;
mod ingress;
mod joined_sockets;
mod loopback;
mod overlay;
mod task;
mod xdp;

use aya_ebpf::bindings::sk_action::SK_PASS;
use aya_ebpf::macros::{cgroup_skb, classifier, sk_msg, sock_ops, stream_verdict, xdp};
use aya_ebpf::programs::{SkBuffContext, SkMsgContext, SockOpsContext, TcContext, XdpContext};
use mesh_abi::{drop::DropReason, probe::CHECK_VNI};

use crate::conntrack::known_flows;
use crate::packet::early_fragments;
use crate::packet::skb::Skb;
use crate::packet::verdict::{Reject, Verdict, count_drop, finish};
use crate::{dns, tunnel};

/// Runs the function on the packet and does what it says. A macro, because a function that is handed on is not always
/// inlined, and the verifier takes none that gives back more than a number.
macro_rules! run {
    ($ctx:ident, $program:expr) => {{ run!($ctx, $program, |_| None) }};
    ($ctx:ident, $program:expr, $known:expr) => {{
        let skb = Skb($ctx.skb.skb);
        let verdict = match $known(skb) {
            Some(verdict) => verdict,
            None => {
                skb.forget_paths();
                let verdict = match $program(skb) {
                    Ok(verdict) => verdict,
                    Err(Reject { reason, .. }) => {
                        count_drop(reason);
                        Verdict::DROP
                    }
                };
                early_fragments::settle(skb, verdict)
            }
        };
        finish(skb, verdict)
    }};
}

/// Ingress of the host side of a task's veth.
#[classifier]
pub fn task_egress(ctx: TcContext) -> i32 {
    if Skb(ctx.skb.skb).is_of_vlan() {
        return drop_tagged(Skb(ctx.skb.skb));
    }
    run!(ctx, task::from_task, known_flows::of_task)
}

/// Ingress of the VXLAN device, and of that of encrypted networks.
#[classifier]
pub fn overlay_ingress(ctx: TcContext) -> i32 {
    if Skb(ctx.skb.skb).is_of_vlan() {
        return drop_tagged(Skb(ctx.skb.skb));
    }
    run!(ctx, overlay::from_tunnel)
}

/// Ingress of an uplink.
#[classifier]
pub fn uplink_ingress(ctx: TcContext) -> i32 {
    if Skb(ctx.skb.skb).is_of_vlan() {
        return finish(Skb(ctx.skb.skb), Verdict::PASS);
    }
    run!(ctx, from_uplink, known_flows::on_uplink)
}

/// In the driver of the uplink that tunnels end at.
#[xdp(frags)]
pub fn uplink_xdp(ctx: XdpContext) -> u32 {
    xdp::from_uplink(xdp::XdpFrame(ctx.ctx))
}

/// Egress of an uplink.
#[classifier]
pub fn uplink_egress(ctx: TcContext) -> i32 {
    run!(ctx, overlay::to_uplink)
}

/// Ingress of the loopback interface.
#[classifier]
pub fn loopback_ingress(ctx: TcContext) -> i32 {
    run!(ctx, loopback::from_host)
}

/// Ingress of the host side of the DNS namespace's veth.
#[classifier]
pub fn dns_reply(ctx: TcContext) -> i32 {
    run!(ctx, dns::from_server)
}

/// Events of any TCP socket of the machine.
#[sock_ops]
pub fn socket_established(ctx: SockOpsContext) -> u32 {
    joined_sockets::enter(&ctx);
    SK_PASS
}

/// What a joined socket sends.
#[sk_msg]
pub fn socket_send(ctx: SkMsgContext) -> u32 {
    joined_sockets::hand_over(&ctx);
    SK_PASS
}

/// What comes to a joined socket by TCP goes into the queue of what is handed over. With two queues a read would end with the
/// first, and whoever waits for edges would take that for all.
#[stream_verdict]
pub fn socket_receive(_: SkBuffContext) -> u32 {
    SK_PASS
}

/// Any packet of the machine, before its socket gets it; 0 drops it.
#[cgroup_skb(ingress)]
pub fn socket_admit(ctx: SkBuffContext) -> i32 {
    i32::from(joined_sockets::overflows(&ctx) != Some(true))
}

/// Run by the daemon; gives 0 when the fragment is on its way.
#[classifier]
pub fn fragment_replay(ctx: TcContext) -> i32 {
    i32::from(early_fragments::replay(Skb(ctx.skb.skb)).is_none())
}

/// Egress of a port of the lab's fabric.
#[classifier]
pub fn fabric(ctx: TcContext) -> i32 {
    run!(ctx, fabric::cross)
}

/// The tag would go with the packet out of an uplink, into a VLAN of its sender's choice.
#[inline(always)]
fn drop_tagged(skb: Skb) -> i32 {
    count_drop(DropReason::EtherType);
    finish(skb, Verdict::DROP)
}

/// From another node through the tunnel, or from anybody.
#[inline(always)]
fn from_uplink(skb: Skb) -> Result<Verdict, Reject> {
    match tunnel::read(skb) {
        // Checks take the way with most obstacles: through the node's firewall and the VXLAN device.
        Some((vni, node)) if vni != CHECK_VNI && overlay::is_peer(node) && tunnel::take_off(skb) => {
            overlay::from_peer(skb, vni, node)
        }
        _ => ingress::from_uplink(skb),
    }
}
