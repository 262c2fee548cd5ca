//! Tests that the bytes before a TLS connection's unclean end arrive. The simulation has no TLS.

use super::NOWHERE;
use super::fixtures::{RequestHeaders, TIMEOUT, attach_to_first_node, listen};
use crate::support::cluster::{self, Cluster};
use crate::support::process::send;
use crate::support::turn;
use crate::support::worker::Function;
use pontoon_net::tls;
use rustix::process::Signal;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, mpsc};

const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n";
const LAST: &[u8] = b"\x81\x85\0\0\0\0draft";

fn client_config(cluster: &Cluster) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    let authorities = tls::dial::read_authorities(&cluster.ca()).expect("a CA");
    roots.add_parsable_certificates(authorities.into_iter().map(Into::into));
    let config = ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .expect("a version");
    Arc::new(config.with_root_certificates(roots).with_no_client_auth())
}

#[test]
fn c_fwd_8c_last_message_arrives_without_close_notify() {
    let _turn = turn();
    let cluster = Cluster::start_with(&cluster::folder(), &["--tls"], &[NOWHERE]);
    let _logs = cluster.logs_on_panic();
    let (report, received) = mpsc::channel();
    let worker = listen(move |stream| {
        let mut stream = BufReader::new(stream);
        RequestHeaders::read(&mut stream)?;
        let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
        stream.get_ref().write_all(response.as_bytes())?;
        let mut rest = Vec::new();
        let _or_reset = stream.read_to_end(&mut rest);
        report.send(rest).map_err(std::io::Error::other)
    });
    let function = Function::create(&cluster, "unclean", &["--slots", "4"]);
    let _sidecar = attach_to_first_node(&cluster, &function, "unclean", &worker);

    // The second node needs a relay.
    for node in &cluster.ready().nodes[..2] {
        let name = "localhost".try_into().expect("a name");
        let session = ClientConnection::new(client_config(&cluster), name).expect("a client");
        let socket = TcpStream::connect(&node.client_tls).expect("a connection");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let mut stream = BufReader::new(StreamOwned::new(session, socket));
        let mut request = format!("GET / HTTP/1.1\r\nhost: localhost\r\n{UPGRADE}");
        for (name, value) in function.keys(&[]) {
            request += &format!("{name}: {value}\r\n");
        }
        write!(stream.get_mut(), "{request}\r\n").expect("a request");
        let response = RequestHeaders::read(&mut stream).expect("a response");
        assert_eq!(response.path(), "101");

        // The node finds the message and the close together.
        send(node.pid, Signal::STOP);
        let written = stream.get_mut().write_all(LAST);
        drop(stream);
        send(node.pid, Signal::CONT);
        written.expect("a message");
        assert_eq!(received.recv_timeout(TIMEOUT).as_deref(), Ok(LAST));
    }
}
