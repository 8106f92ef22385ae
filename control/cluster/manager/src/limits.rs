//! The resources of the leader of which each node may use only a part. `meshctl doctor` names the nodes that reach a
//! limit.

use mesh_model::id::NodeId;
use mesh_process::limits::Resource;

pub const NODE_REPORTS: Resource = Resource {
    name: "node-reports",
    finding: "sent a description, volume list, task report or image request that is too large, so the leader has \
              refused or truncated it; check the node and its meshd log",
};

pub const TASK_STATUSES: Resource = Resource {
    name: "task-statuses",
    finding: "changes the statuses of its tasks more than 100 times per second, so the leader stores them late; \
              `meshctl events --filter type=task` shows the changes",
};

pub const ASSIGNMENTS: Resource = Resource {
    name: "assignments",
    finding: "has left 64 MiB of assignments unread, so the leader has closed its session; check the node and its \
              network link",
};

pub const ATTACHED_CONTAINERS: Resource = Resource {
    name: "attached-containers",
    finding: "exceeded its limit of attached containers, or of their addresses, ports or names, so a container \
              could not start; run `meshctl ps` on the node",
};

pub const IMAGE_TRANSFERS: Resource = Resource {
    name: "image-transfers",
    finding: "fetched too many images at once, so the leader has cancelled its oldest transfer; check the node's \
              meshd log",
};

/// Records that `node` has reached its limit of `resource`.
pub fn reached(resource: Resource, node: NodeId) {
    resource.reached(format_args!("node {node}"));
}

/// Returns whether `node` is listed for `resource`.
#[cfg(test)]
pub fn is_listed(resource: Resource, node: NodeId) -> bool {
    let owner = format!("node {node}");
    mesh_process::limits::recent()
        .iter()
        .any(|it| it.resource == resource && it.owner == owner)
}
