//! How long programs take; for the bench.

use std::os::fd::AsFd;

use mesh_abi::program::UPLINK_INGRESS;

use crate::run::{Context, insn, load, test_run};
use crate::world::{World, stay_on_one_cpu};

/// Runs of each program.
const RUNS: usize = 5_001;

impl World {
    /// Nanoseconds that the program takes for the packet, above those of an empty program: the middle one of many runs each.
    pub fn time(&mut self, program: &str, context: Context, frame: &[u8]) -> u32 {
        let loaded = &*self.loaded;
        let fd = loaded.program(program);
        // r0 = 0, and the end.
        let empty = load(&[insn(0xb7, 0, 0, 0, 0), insn(0x95, 0, 0, 0, 0)], context.xdp).unwrap();
        let middle = |fd| {
            let run = |number: usize| {
                if context.xdp && number.is_multiple_of(64) {
                    // XDP knows what tc has done lately.
                    test_run(loaded.program(UPLINK_INGRESS), Context { xdp: false, ..context }, frame)
                        .unwrap();
                }
                test_run(fd, context, frame).unwrap().duration
            };
            let mut taken: Vec<u32> = (0..RUNS).map(run).collect();
            *taken.select_nth_unstable(RUNS / 2).1
        };
        let measure = || {
            stay_on_one_cpu();
            middle(fd).saturating_sub(middle(empty.as_fd()))
        };
        loaded.netns.run(measure).unwrap()
    }
}
