//! Measures the run time of the eBPF programs for the benchmarks.

use std::os::fd::{AsFd, OwnedFd};

use mesh_abi::program::{UPLINK_INGRESS, UPLINK_XDP};

use crate::run::{Context, insn, load, test_run};
use crate::world::{UPLINK, World, stay_on_one_cpu};

/// Number of runs from which the median is taken.
const RUNS: usize = 501;

impl World {
    /// Returns the median time that the eBPF program takes to process `frame`, in nanoseconds. The run time of an empty
    /// program is subtracted from the result.
    pub fn time(&mut self, program: &str, context: Context, frame: &[u8]) -> u32 {
        let loaded = &*self.loaded;
        let fd = loaded.program(program);
        let empty = empty(context.xdp);
        let median = |fd| {
            let run = |number: usize| {
                if context.xdp && number.is_multiple_of(64) {
                    // The XDP program under test needs entries in the flow cache, and the tc program creates those
                    // entries. Run the tc program regularly to keep them fresh.
                    test_run(
                        loaded.program(UPLINK_INGRESS),
                        Context {
                            xdp: false,
                            ..context
                        },
                        frame,
                    )
                    .unwrap();
                }
                test_run(fd, context, frame).unwrap().duration
            };
            let mut taken: Vec<u32> = (0..RUNS).map(run).collect();
            *taken.select_nth_unstable(RUNS / 2).1
        };
        let measure = || {
            stay_on_one_cpu();
            median(fd).saturating_sub(median(empty.as_fd()))
        };
        loaded.netns.run(measure).unwrap()
    }

    /// Measures how long the eBPF programs take to process each of `frames` on the uplink, in nanoseconds. Each result
    /// includes the XDP program. It also includes the tc program if XDP returns `XDP_PASS`. The time that an empty
    /// program takes is subtracted.
    pub fn time_uplink(&self, frames: &[Vec<u8>]) -> Vec<f64> {
        const XDP_PASS: i32 = 2;
        let (loaded, empty) = (&*self.loaded, [false, true].map(empty));
        let run = |program, xdp: bool, frame: &[u8]| {
            let context = Context {
                ifindex: UPLINK,
                xdp,
                ..Context::default()
            };
            let [own, floor] = [loaded.program(program), empty[usize::from(xdp)].as_fd()]
                .map(|fd| test_run(fd, context, frame).unwrap());
            (own.result, f64::from(own.duration) - f64::from(floor.duration))
        };
        let both = |frame: &Vec<u8>| match run(UPLINK_XDP, true, frame) {
            (XDP_PASS, taken) => taken + run(UPLINK_INGRESS, false, frame).1,
            (_, taken) => taken,
        };
        loaded
            .netns
            .run(|| {
                stay_on_one_cpu();
                frames.iter().map(both).collect()
            })
            .unwrap()
    }
}

/// Loads an eBPF program that returns 0 immediately. It is an XDP program if `xdp` is set, and a tc program otherwise.
fn empty(xdp: bool) -> OwnedFd {
    load(&[insn(0xb7, 0, 0, 0, 0), insn(0x95, 0, 0, 0, 0)], xdp).unwrap()
}
