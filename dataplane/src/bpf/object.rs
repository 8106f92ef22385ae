//! The embedded eBPF object file, which `build.rs` compiles from source.

use std::io::ErrorKind;

use aya::include_bytes_aligned;
use aya::programs::ProgramError;

/// The eBPF object file, aligned for the ELF parser. `mesh_abi::program` and `mesh_abi::map` list the names of its
/// programs and maps.
pub static OBJECT: &[u8] = include_bytes_aligned!(env!("MESH_EBPF"));

/// Maximum number of times that loading a program is repeated after an interruption.
const LOAD_RETRIES: usize = 10;

/// Calls `load`, which loads one program into the kernel, and repeats the call if the verifier was interrupted.
///
/// The verifier fails with `EAGAIN` if the thread receives a signal, or if the process is stopped or frozen (`do_check`
/// in `kernel/bpf/verifier.c`). libbpf retries in the same way. Returns the error of the last attempt.
pub fn load_with_retry(mut load: impl FnMut() -> Result<(), ProgramError>) -> Result<(), ProgramError> {
    for _ in 0..LOAD_RETRIES {
        match load() {
            Err(ProgramError::LoadError { io_error, .. }) if io_error.kind() == ErrorKind::WouldBlock => {}
            result => return result,
        }
    }
    load()
}
