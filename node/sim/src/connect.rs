//! Runs the real `pontoon connect` as a simulated process, on the machine of a client.

use crate::client::{Client, Connection};
use crate::function::Function;
use crate::machine::{Exit, Process};
use crate::node::Node;
use crate::sim::Sim;
use clap::Parser;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use tokio::sync::watch;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    options: pontoon_connect::Options,
}

/// `pontoon connect`, with a client of its port.
pub struct Connect {
    /// Its process, which is named `NAME-connect`.
    pub process: Process,
    /// The client.
    pub client: Client,
}

impl Connect {
    /// Its address on its machine.
    pub const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 15002));

    /// Starts it for a host name with the addresses of these nodes. It reads its credential from the file `name` in
    /// [`Sim::directory`].
    ///
    /// # Errors
    ///
    /// If it exits instead of listening.
    pub async fn start(
        sim: &Sim,
        client: &Client,
        nodes: &[Node],
        function: &Function,
        name: &str,
        flags: &[&str],
    ) -> Result<Connect, Exit> {
        let host = format!("{name}.gw.test");
        sim.network()
            .set_name(&host, &Vec::from_iter(nodes.iter().map(Node::ip)));
        let file = sim.directory().join(name);
        std::fs::write(&file, function.bearer.trim_start_matches("Bearer "))
            .expect("a writable directory");
        let words = [
            "connect",
            &format!("http://{host}:10081"),
            "--insecure",
            "--allow-host=pontoon",
            "--listen",
            &Self::ADDRESS.port().to_string(),
            "--function",
            &function.function,
            "--api-key-file",
            &file.to_string_lossy(),
        ];
        let Command { mut options } = Command::parse_from(words.iter().chain(flags));
        // The environment of the test must not matter.
        options.ca_file = None;
        let process = client.process.machine().process(&format!("{name}-connect"));
        let (printed, mut listens) = watch::channel(());
        let print = move |line: &str| {
            tracing::info!("{line}");
            printed.send_replace(());
        };
        process.main(async {
            let result = pontoon_connect::run(options, print).await;
            result.map_or_else(
                |error| Exit {
                    code: error.code as u8,
                    text: error.text,
                },
                |()| Exit::default(),
            )
        });
        tokio::select! {
            biased;
            exit = process.exited() => return Err(exit),
            Ok(()) = listens.changed() => {}
        }
        Ok(Connect {
            process,
            client: client.clone(),
        })
    }

    /// Opens an HTTP/2 connection to its port.
    pub async fn connect(&self) -> Connection {
        self.client
            .try_connect(Self::ADDRESS)
            .await
            .expect("a connection")
    }
}
