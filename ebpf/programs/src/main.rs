//! The mesh's eBPF programs. The entry points are in [`hooks`].
#![no_std]
#![no_main]
// Clippy checks this crate for the host, with a stable toolchain.
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]

mod conntrack;
mod dns;
mod hooks;
mod lb;
mod maps;
mod packet;
mod tunnel;

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
