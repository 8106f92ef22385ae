//! Measures how the dataplane scales to 10,000 services.

use std::time::Instant;

use mesh_dataplane::Dataplane;
use mesh_dataplane::desired::DesiredState;

use super::BenchError;
use super::load::{Load, NetPath, rates, serve};
use super::network_tests::world::{TARGET, VIP, World};
use super::peers::Peer;
use super::table::{Row, Target, median_f64};
use super::traffic::{feature_cost, on_one_cpu};

const SERVICES: u32 = 10_000;

async fn milliseconds(dataplane: &Dataplane, state: DesiredState) -> Result<f64, BenchError> {
    let begun = Instant::now();
    dataplane.apply(state).await?;
    Ok(begun.elapsed().as_secs_f64() * 1e3)
}

/// Measures the time to apply 10,000 services, and the time to add one more. Also measures how that many services
/// affect throughput.
pub fn many(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    on_one_cpu(async {
        let mut worlds = [World::with_service(2, 1).await, World::with_service(2, 1).await];
        // The client runs on the first node, which gets the additional services.
        for world in &mut worlds {
            world.vips[0].backends = [2].into();
            world.apply().await;
        }
        let bare = Peer::bare(|routed| &routed.across).await?;
        let (crowded, mut times) = (&worlds[1], Vec::new());
        let mut state = crowded.state(0);
        for more in 0..10 {
            // Add the services by updating the existing desired state in place, as the node agent does in production.
            state.replace_part(&state.clone(), crowded.crowded_state(SERVICES + more));
            times.push(milliseconds(crowded.nodes[0].dataplane(), state.clone()).await?);
        }
        let (mut loads, mut costs) = (Vec::new(), Vec::new());
        for peer in Peer::balancers(&["iptables", "nft"], SERVICES).await {
            let ratio = rates(&[&bare.routed().near, &peer.path], Load::Connections)?[1].ratio;
            loads.push(format!("{} {} ms", peer.name, peer.loaded_in.as_millis()));
            costs.push(format!("{} {ratio:.2}", peer.name));
        }
        let others = loads.join(", ") + " (1 backend each)";
        rows.push(Row::new(
            "apply 10,000 services, 10 backends each",
            &others,
            times[0],
            "ms",
            Target::AtMost(1000.0),
        ));
        rows.push(Row::new(
            "add 1 service",
            "",
            median_f64(times.into_iter().skip(1)),
            "ms",
            Target::AtMost(5.0),
        ));
        worlds.iter().try_for_each(|world| serve(&world.task(2).netns))?;
        let [few, many] = worlds
            .each_ref()
            .map(|world| NetPath::new(&world.task(1).netns, VIP, TARGET));
        for (load, others) in [
            (Load::Connections, costs.join(", ")),
            (Load::Requests, String::new()),
        ] {
            rows.extend(feature_cost(
                [&bare.path, &few, &many],
                load,
                &others,
                "× small cluster",
                0.97,
            )?);
        }
        Ok(())
    })
}
