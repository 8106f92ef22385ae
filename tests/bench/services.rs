//! How long a node takes to apply many services, and then one more.

use std::time::Instant;

use super::Failed;
use super::network_tests::world::World;
use super::table::{Row, Target};

/// Measures both.
pub fn many(rows: &mut Vec<Row>) -> Result<(), Failed> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let world = World::with_service(1, 1).await;
        let more = world.crowded_state(10_001);
        let mut many = more.clone();
        many.vips.pop();
        for (what, state, target) in
            [("10,000 services, 10 backends each", many, 1000.0), ("one more", more, 5.0)]
        {
            let begun = Instant::now();
            world.nodes[0].dataplane().apply(state).await?;
            rows.push(Row::new(what, "", begun.elapsed().as_secs_f64() * 1e3, "ms", Target::AtMost(target)));
        }
        Ok(())
    })
}
