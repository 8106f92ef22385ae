//! A hostile worker, which calls the manager with the certificate of a stopped node.

use std::sync::Arc;
use std::time::Duration;

use mesh_identity::ReloadableTls;
use mesh_identity::files::IdentityDir;
use mesh_lab::layout::Machine;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::object::{NodeDescription, TaskState, TaskStatus};
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::agent_message::Kind;
use mesh_rpc::proto::attachments_client::AttachmentsClient;
use mesh_rpc::proto::dispatcher_client::DispatcherClient;
use mesh_rpc::proto::{AgentMessage, AttachRequest, Heartbeat, Hello, Statuses, manager_message};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::support::harness::{Lab, node_name};

/// The number of the node that the rogue replaces.
pub const NODE: u8 = 4;

pub struct Rogue {
    pub id: NodeId,
    /// A runtime whose threads are in the node's namespaces.
    pub runtime: Runtime,
    tls: Arc<rustls::ClientConfig>,
}

/// An agent session that sends heartbeats and discards its assignments.
pub struct Session {
    sender: mpsc::Sender<AgentMessage>,
    /// A lock whose holder keeps the session from reading its assignments.
    pub reading: Arc<Mutex<()>>,
    /// The task that returns the reason why the manager has ended the session.
    pub ended: JoinHandle<String>,
}

impl Rogue {
    /// Stops the node's meshd and loads its certificate.
    pub fn take_over(lab: &Lab) -> Self {
        lab.fault(&["term", &format!("n{NODE}")]);
        mesh_tls::install_provider();
        let files = IdentityDir::new(lab.disk(NODE).join("cluster/identity"));
        let tls = ReloadableTls::new(&files.load_node().unwrap(), files.load_trust().unwrap()).unwrap();
        let runtime = lab.inside(Machine::Node(node_name(NODE)), || Runtime::new().unwrap());
        Self {
            id: tls.own().node,
            runtime,
            tls: Arc::new(tls.client_config().unwrap()),
        }
    }

    pub fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(self.runtime.spawn(work)).unwrap()
    }

    pub fn connect(&self) -> Channel {
        self.run(mesh_rpc::client::connect(
            "192.0.2.11:2377".to_owned(),
            Arc::clone(&self.tls),
        ))
        .unwrap()
    }

    /// Opens a session with a description that `change` has edited.
    pub fn session(&self, change: impl FnOnce(&mut NodeDescription)) -> Session {
        let mut description = mesh_core::testing::join_request(NODE.into()).description;
        std::env::consts::ARCH.clone_into(&mut description.arch);
        change(&mut description);
        let address = node_name(NODE).address().to_string();
        let (advertise_addr, data_path_addr) = (address.clone(), address);
        let hello = Hello {
            description: Some(seal(&description)),
            advertise_addr,
            data_path_addr,
            held: None,
            tasks: None,
        };
        let (sender, messages) = mpsc::channel(16);
        sender
            .try_send(AgentMessage {
                kind: Some(Kind::Hello(hello)),
            })
            .unwrap();
        let (mut client, heartbeats) = (
            DispatcherClient::new(self.connect()).max_decoding_message_size(mesh_rpc::MESSAGE_MAX),
            sender.downgrade(),
        );
        let replies = self.run(async move { client.session(ReceiverStream::new(messages)).await });
        let mut replies = replies.unwrap().into_inner();
        self.runtime.spawn(async move {
            let beat = AgentMessage {
                kind: Some(Kind::Heartbeat(Heartbeat {
                    number: 1,
                    ..Heartbeat::default()
                })),
            };
            while let Some(sender) = heartbeats.upgrade()
                && sender.send(beat.clone()).await.is_ok()
            {
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        });
        let reading = Arc::new(Mutex::new(()));
        let turn = Arc::clone(&reading);
        let ended = self.runtime.spawn(async move {
            loop {
                drop(turn.lock().await);
                match replies.message().await.map(|reply| reply.map(|reply| reply.kind)) {
                    Ok(Some(Some(manager_message::Kind::Close(close)))) => return close.reason,
                    Ok(Some(_)) => {}
                    other => return format!("{other:?}"),
                }
            }
        });
        Session {
            sender,
            reading,
            ended,
        }
    }

    /// Starts an `Attach` call, which ends when the container's task runs.
    pub fn attach(&self, channel: &Channel, request: AttachRequest) -> JoinHandle<Result<(), Status>> {
        let mut client = AttachmentsClient::new(channel.clone());
        self.runtime
            .spawn(async move { client.attach(request).await.map(drop) })
    }
}

/// Returns the IDs of the rogue's tasks that are in one of the `states`.
pub fn tasks(lab: &Lab, states: &[&str]) -> Vec<TaskId> {
    let tasks = lab.api(
        1,
        &format!("/tasks?filters=%7B%22node%22%3A%5B%22n{NODE}%22%5D%7D"),
    );
    let is_wanted = |task: &&Value| states.iter().any(|state| task["Status"]["State"] == *state);
    let tasks = tasks.as_array().unwrap().iter().filter(is_wanted);
    tasks
        .map(|task| task["ID"].as_str().unwrap().parse().unwrap())
        .collect()
}

impl Session {
    pub fn send(&self, kind: Kind) {
        self.sender
            .blocking_send(AgentMessage { kind: Some(kind) })
            .unwrap();
    }

    pub fn report(&self, tasks: &[TaskId], state: TaskState, message: &str) {
        let (timestamp, message) = (mesh_rpc::clock::now(), message.to_owned());
        let status = TaskStatus {
            cause: None,
            state,
            timestamp,
            message,
            err: String::new(),
            container: None,
        };
        let statuses: Vec<_> = tasks.iter().map(|task| (*task, status.clone())).collect();
        self.send(Kind::Statuses(Statuses {
            number: 1,
            statuses: Some(seal(&statuses)),
        }));
    }
}
