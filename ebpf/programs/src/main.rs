//! The mesh's eBPF programs. The entry points are in [`hooks`].
#![no_std]
#![no_main]
// Clippy checks this crate for the host, with a stable toolchain.
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]
#![expect(
    clippy::inline_always,
    reason = "each call frame counts towards the 512 bytes of stack, and a BPF function can return only one register"
)]
#![expect(
    clippy::cast_possible_truncation,
    reason = "casts extract header fields and hash bits; a checked conversion would add a panic, which the verifier rejects"
)]
#![expect(
    clippy::needless_borrows_for_generic_args,
    reason = "a map key that is passed by value is copied on the stack"
)]

mod conntrack;
mod dns;
mod hooks;
mod lb;
mod maps;
mod packet;
mod shared;
mod tunnel;

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
