//! Receives the cluster's notifications, and lists the problems that cause them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use mesh_lab::layout::CLIENT_ADDRESS;
use serde_json::Value;

use crate::support::harness::{CmdOutput, Lab, meshctl_stdin};

pub const PORT: u16 = 9100;
/// The part of the URLs that must stay secret.
pub const TOKEN: &str = "hippocrepiform";
/// Maximum time to wait for a notification.
pub const NOTIFICATION_TIMEOUT: Duration = Duration::from_mins(3);

/// An HTTP server on the lab's client machine that receives the webhook's messages and the heartbeats.
#[derive(Clone, Default)]
pub struct Receiver {
    /// The text of each message. A heartbeat is an empty text.
    requests: Arc<Mutex<Vec<String>>>,
    /// Whether the server accepts connections but never responds.
    pub hangs: Arc<AtomicBool>,
}

impl Receiver {
    /// Starts the server, and sets it as the webhook.
    pub fn start(lab: &Lab) -> Self {
        let (receiver, listener) = (
            Self::default(),
            lab.client(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).unwrap()),
        );
        let server = receiver.clone();
        thread::spawn(move || {
            let mut hung = Vec::new();
            for stream in listener.incoming().map(Result::unwrap) {
                if server.hangs.load(Ordering::Relaxed) {
                    hung.push(stream);
                } else {
                    server.serve(stream);
                }
            }
        });
        set_url(lab, "webhook", &Self::url()).ok();
        assert!(receiver.take()[0].contains("This is a test"));
        receiver
    }

    pub fn url() -> String {
        format!("http://{CLIENT_ADDRESS}:{PORT}/{TOKEN}")
    }

    fn serve(&self, mut stream: TcpStream) {
        let mut reader = BufReader::new(&stream);
        let head: Vec<_> = reader
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|it| !it.is_empty())
            .collect();
        let length = head
            .iter()
            .find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        // The leader may have been killed during its request.
        if !head.is_empty() && reader.read_exact(&mut body).is_ok() {
            let message: Value = serde_json::from_slice(&body).unwrap_or_default();
            self.requests
                .lock()
                .unwrap()
                .push(message["content"].as_str().unwrap_or_default().to_owned());
            let _ = stream.write_all(b"HTTP/1.0 204 No Content\r\n\r\n");
        }
    }

    /// Removes and returns the requests that have arrived.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }

    /// Returns whether a line of a message contains all of `texts`.
    pub fn has(&self, texts: &[&str]) -> bool {
        let requests = self.requests.lock().unwrap();
        requests
            .iter()
            .flat_map(|it| it.lines())
            .any(|line| texts.iter().all(|text| line.contains(text)))
    }

    /// Returns the number of heartbeats that have arrived.
    pub fn heartbeats(&self) -> usize {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .filter(|it| it.is_empty())
            .count()
    }

    pub fn wait_for(&self, lab: &Lab, texts: &[&str]) {
        lab.wait_up_to(NOTIFICATION_TIMEOUT, &format!("a message with {texts:?}"), || {
            self.has(texts).then_some(())
        });
    }
}

pub fn set_url(lab: &Lab, kind: &str, url: &str) -> CmdOutput {
    meshctl_stdin(&lab.socket(1), &["notify", "set", kind], url)
}

/// Returns the problems that are more than advice, as `meshctl status` lists them on `node`.
pub fn problems(lab: &Lab, node: u8) -> Vec<Value> {
    let ran = lab.ctl_on(node, &["status", "--format", "json"]);
    let status: Value = serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{ran:?}"));
    let broken: Vec<_> = status["Problems"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["Severity"] != "advice")
        .cloned()
        .collect();
    assert_eq!(ran.code, i32::from(!broken.is_empty()), "{ran:?}");
    broken
}
