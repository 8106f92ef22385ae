//! A simulated clock for the eBPF programs.
//!
//! The flow cache, the next-hop cache, conntrack and the rate limiters all read the kernel's clock. With that clock, an
//! entry could expire between any two packets of a test. The simulated clock moves only when a test advances it.
//!
//! [`Clock::load_program`] replaces each call to a time helper with a call to a BPF function that reads the time from a
//! map. All other instructions are those that meshd loads. `load.rs` checks that the unmodified programs load, and
//! `tests/dataplane` runs them.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use aya::maps::{Array, IterableMap, Map, MapData};
use aya_obj::Object;
use aya_obj::btf::{Btf, BtfType, Func, FuncLinkage, FuncProto, Int, IntEncoding};
use aya_obj::generated::{bpf_func_id, bpf_func_info, bpf_insn};
use mesh_abi::conntrack::SECOND;
use mesh_abi::program::UPLINK_XDP;

use crate::run::{insn, load_with_btf};

/// Length of a cache period, 256 ticks. Cached flows and next hops expire at every multiple of this duration.
pub const CACHE_PERIOD: Duration = Duration::from_millis(256);

/// The kernel's time helpers, each with the unit of its result in nanoseconds. A tick lasts 1 ms, as with
/// `CONFIG_HZ=1000`.
const TIME_HELPERS: [(i32, i32); 5] = [
    (bpf_func_id::BPF_FUNC_ktime_get_boot_ns as i32, 1),
    (bpf_func_id::BPF_FUNC_ktime_get_tai_ns as i32, 1),
    (bpf_func_id::BPF_FUNC_ktime_get_ns as i32, 1),
    (bpf_func_id::BPF_FUNC_ktime_get_coarse_ns as i32, 1),
    (bpf_func_id::BPF_FUNC_jiffies64 as i32, 1_000_000),
];

/// Minimum simulated time between two tests in nanoseconds. Two days exceed every timeout of the programs, and are a
/// multiple of [`CACHE_PERIOD`].
const TEST_INTERVAL: u64 = 2 * 24 * 3600 * SECOND;

/// A BPF map whose only entry is the simulated time since boot in nanoseconds.
pub struct Clock(Array<MapData, u64>);

impl Clock {
    pub fn new() -> Self {
        Self(Array::create(1, 0).unwrap())
    }

    pub fn advance(&mut self, duration: Duration) {
        self.0
            .set(0, &(self.now() + u64::try_from(duration.as_nanos()).unwrap()), 0)
            .unwrap();
    }

    /// Advances the clock past every timeout of the earlier tests, and aligns it with the start of a cache period.
    pub fn start_test(&mut self) {
        self.0
            .set(
                0,
                &(self.now() + TEST_INTERVAL).next_multiple_of(TEST_INTERVAL),
                0,
            )
            .unwrap();
    }

    pub fn now(&self) -> u64 {
        self.0.get(&0, 0).unwrap()
    }

    /// Loads the program `name` from the ELF file `elf` so that the program reads this clock. `maps` looks up a loaded
    /// BPF map by its name in the ELF file.
    pub fn load_program<'a>(&self, elf: &[u8], name: &str, maps: impl Fn(&str) -> &'a Map) -> OwnedFd {
        let mut object = Object::parse(elf).unwrap();
        object.programs.retain(|other, _| other == name);
        object
            .fixup_and_sanitize_btf(|| Some(|feature| aya::sys::is_btf_feature_supported(feature).unwrap()))
            .unwrap();
        link(&mut object, maps);
        let mut btf = object.btf.take().unwrap();
        let type_id = declare_function(&mut btf);
        let program = &object.functions[&object.programs[name].function_key()];
        let encode = |it: &bpf_insn| insn(it.code, it.dst_reg(), it.src_reg(), it.off, it.imm);
        let mut code: Vec<u64> = program.instructions.iter().map(encode).collect();
        let mut functions = program.func_info.func_info.clone();
        for (helper, unit) in TIME_HELPERS {
            let (call, start) = (insn(0x85, 0, 0, 0, helper), code.len());
            // The verifier rejects a function that is never called.
            if !code.contains(&call) {
                continue;
            }
            for (at, instruction) in code.iter_mut().enumerate().filter(|(_, it)| **it == call) {
                *instruction = insn(0x85, 0, 1, 0, (start - at - 1).try_into().unwrap()); // call code[start]
            }
            functions.push(bpf_func_info {
                insn_off: start.try_into().unwrap(),
                type_id,
            });
            code.extend([
                insn(0x18, 0, 2, 0, self.0.map().fd().as_fd().as_raw_fd()), // r0 = address of the map's value
                0,
                insn(0x79, 0, 0, 0, 0),    // r0 = *r0
                insn(0x37, 0, 0, 0, unit), // r0 /= unit
                insn(0x95, 0, 0, 0, 0),    // return r0
            ]);
        }
        load_with_btf(&code, name == UPLINK_XDP, &btf.to_bytes(), &functions)
            .unwrap_or_else(|error| panic!("cannot load {name} with the simulated clock: {error}"))
    }
}

/// Resolves the map references and function calls of the programs in `object`.
fn link<'a>(object: &mut Object, maps: impl Fn(&str) -> &'a Map) {
    let fd = |name: &str| match maps(name) {
        Map::Array(data)
        | Map::HashMap(data)
        | Map::LpmTrie(data)
        | Map::LruHashMap(data)
        | Map::PerCpuArray(data)
        | Map::RingBuf(data)
        | Map::SockHash(data) => data.fd().as_fd().as_raw_fd(),
        _ => panic!("add the type of the map {name} to this match"),
    };
    let sections = object.functions.keys().map(|(section, _)| *section).collect();
    let definitions = std::mem::take(&mut object.maps);
    let maps = definitions
        .iter()
        .map(|(name, definition)| (name.as_str(), fd(name), definition));
    object.relocate_maps(maps, &sections).unwrap();
    object.relocate_calls(&sections).unwrap();
}

/// Adds `static u64 simulated_time(void)` to `btf` and returns its type ID. The kernel requires a type for every
/// function of a program that has BTF.
fn declare_function(btf: &mut Btf) -> u32 {
    let [integer, name] = ["u64", "simulated_time"].map(|name| btf.add_string(name));
    let result = btf.add_type(BtfType::Int(Int::new(integer, 8, IntEncoding::None, 0)));
    let prototype = btf.add_type(BtfType::FuncProto(FuncProto::new(Vec::new(), result)));
    btf.add_type(BtfType::Func(Func::new(name, prototype, FuncLinkage::Static)))
}
