//! Tests that the eBPF programs fit into the BPF stack of the oldest supported kernel.
//!
//! Loading the programs does not show this, because newer kernels allow more. The test therefore repeats the
//! calculation of `check_max_stack_depth` in `kernel/bpf/verifier.c` of Linux 6.6.

use aya_obj::Object;
use aya_obj::generated::{BPF_PSEUDO_CALL, bpf_insn};

use crate::loaded::object;

/// Maximum stack use of a call chain, in bytes. The kernel's limit is 512. The rest is a margin for other compilers.
const STACK_LIMIT: i32 = 384;
/// Kernels before 6.9 round each frame, even an empty one, up to a multiple of this number of bytes.
const FRAME_ROUNDING: i32 = 32;

const FRAME_POINTER: u8 = 10;
const CALL: u8 = 0x85;
const MOVE_REGISTER: u8 = 0xbf;
const ADD_IMMEDIATE: u8 = 0x07;

/// Returns the frame size of a function in bytes. This is the lowest offset from the frame pointer that the function
/// accesses or takes the address of.
fn frame_size(function: &[bpf_insn]) -> i32 {
    let offset = |(at, insn): (usize, &bpf_insn)| {
        if insn.code == MOVE_REGISTER && insn.src_reg() == FRAME_POINTER {
            let add = function[at + 1..]
                .iter()
                .find(|next| next.dst_reg() == insn.dst_reg())
                .unwrap();
            assert_eq!(
                add.code, ADD_IMMEDIATE,
                "cannot follow a copy of the frame pointer"
            );
            add.imm
        } else if insn.src_reg() == FRAME_POINTER || insn.dst_reg() == FRAME_POINTER {
            insn.off.into()
        } else {
            0
        }
    };
    -function.iter().enumerate().map(offset).min().unwrap()
}

/// Returns the index of the instruction that `code[at]` calls, if it calls a BPF function.
fn callee(code: &[bpf_insn], at: usize) -> Option<usize> {
    let is_call = code[at].code == CALL && u32::from(code[at].src_reg()) == BPF_PSEUDO_CALL;
    is_call.then(|| {
        (at + 1)
            .checked_add_signed(code[at].imm.try_into().unwrap())
            .unwrap()
    })
}

/// Returns the rounded frame sizes of the deepest call chain that begins with the function at index `start`.
fn deepest_chain(code: &[bpf_insn], start: usize) -> Vec<i32> {
    let starts = (0..code.len()).filter_map(|at| callee(code, at));
    let end = starts.filter(|other| *other > start).min().unwrap_or(code.len());
    let chains = (start..end)
        .filter_map(|at| callee(code, at))
        .map(|callee| deepest_chain(code, callee));
    let mut chain = chains
        .max_by_key(|chain| chain.iter().sum::<i32>())
        .unwrap_or_default();
    let size = frame_size(&code[start..end]).max(1);
    chain.insert(0, (size + FRAME_ROUNDING - 1) / FRAME_ROUNDING * FRAME_ROUNDING);
    chain
}

#[test]
fn call_chains_fit_stack_of_oldest_kernel() {
    let mut object = Object::parse(&object()).unwrap();
    let text_sections = object.functions.keys().map(|(section, _)| *section).collect();
    object.relocate_calls(&text_sections).unwrap();
    for (name, program) in &object.programs {
        let chain = deepest_chain(&object.functions[&program.function_key()].instructions, 0);
        let total: i32 = chain.iter().sum();
        println!("{name}: {total} bytes of stack in frames of {chain:?}");
        assert!(
            total <= STACK_LIMIT,
            "{name} needs {total} bytes of stack in frames of {chain:?}"
        );
    }
}
