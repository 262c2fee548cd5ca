//! A failed dial makes the process look the name up again. The resolver is global, so this test has its own binary.

use pontoon_net::external::ExternalServer;
use pontoon_net::socket::{self, UdpSocket};
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, discovery};
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::sync::watch;
use trust_dns_resolver::proto::op::{Message, MessageType};
use trust_dns_resolver::proto::rr::rdata::A;
use trust_dns_resolver::proto::rr::{RData, Record, RecordType};

/// Less than the 54 to 60 s for which the cache keeps a record with a long TTL.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Resolves every name to `address`, with a TTL of an hour.
async fn serve_dns(socket: UdpSocket, address: watch::Receiver<Ipv4Addr>) {
    let mut buffer = [0; 1024];
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        let mut message = Message::from_vec(&buffer[..length]).expect("a query");
        let query = message.queries[0].clone();
        message.metadata.message_type = MessageType::Response;
        message.edns = None;
        if query.query_type() == RecordType::A {
            let data = RData::A(A(*address.borrow()));
            message.add_answer(Record::from_rdata(query.name().clone(), 3_600, data));
        }
        let response = message.to_vec().expect("a response");
        socket.send_to(&response, from).await.expect("sent");
    }
}

/// Proves O-LIV-2b.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn o_liv_2_failed_dial_or_handshake_finds_a_moved_server_before_the_ttl_ends() {
    let dns = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    discovery::set_servers(&[dns.local_addr().unwrap()]);
    let (record, served) = watch::channel(Ipv4Addr::new(127, 0, 0, 2));
    tasks::spawn(Kind::Worker, "a DNS server", serve_dns(dns, served));
    after_failed_dial(&record).await;
    after_failed_handshake(&record).await;
}

async fn after_failed_dial(record: &watch::Sender<Ipv4Addr>) {
    let listener = socket::listen("moved", "127.0.0.1:0")
        .await
        .expect("success");
    let address = listener.local_addr().expect("success");
    let name = format!("node.example.com:{}", address.port());

    let old = discovery::resolve(&name).await.expect("success");
    record.send_replace(Ipv4Addr::LOCALHOST);
    assert_eq!(
        discovery::resolve(&name).await.expect("success"),
        old,
        "cached"
    );

    let redial = async {
        let mut attempts = tokio::time::interval(Duration::from_millis(50));
        loop {
            attempts.tick().await;
            if let Ok(stream) = socket::dial(&name, TIMEOUT).await {
                return stream;
            }
        }
    };
    let stream = clock::within(TIMEOUT, redial).await.expect("a connection");
    assert_eq!(stream.peer_addr().expect("success"), address);
}

/// The wrong address accepts connections, and closes them.
async fn after_failed_handshake(record: &watch::Sender<Ipv4Addr>) {
    let wrong = socket::listen("wrong", "127.0.0.3:0")
        .await
        .expect("success");
    let name = format!(
        "id.example.com:{}",
        wrong.local_addr().expect("success").port()
    );
    record.send_replace(Ipv4Addr::new(127, 0, 0, 3));
    let old = discovery::resolve(&name).await.expect("success");
    record.send_replace(Ipv4Addr::LOCALHOST);
    tasks::spawn(Kind::Worker, "a wrong server", async move {
        while wrong.accept().await.is_ok() {}
    });

    let url = ExternalServer::parse(&format!("https://{name}/keys"), false).expect("success");
    assert!(url.get("*/*", 1024, TIMEOUT).await.is_err());
    let lookup = async {
        let mut attempts = tokio::time::interval(Duration::from_millis(50));
        while discovery::resolve(&name).await.expect("success") == old {
            attempts.tick().await;
        }
    };
    clock::within(TIMEOUT, lookup).await.expect("a new address");
}
