//! Tests whether the DNS server of another node responds by UDP (O-WRN-5b).

use pontoon_net::socket::UdpSocket;
use pontoon_net::{clock, random};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use trust_dns_resolver::proto::op::{Message, MessageType, OpCode, Query};
use trust_dns_resolver::proto::rr::{Name, RecordType};

const RESEND_AFTER: Duration = Duration::from_secs(1);

/// Repeats a query until a server responds with authority for `zone`. The caller limits the time.
///
/// # Errors
///
/// If the query can't be sent, or the port is closed.
pub async fn ask(server: SocketAddr, zone: Name) -> io::Result<()> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;
    let mut query = Message::new(
        u16::from_le_bytes(random::bytes()),
        MessageType::Query,
        OpCode::Query,
    );
    query.add_query(Query::query(zone, RecordType::SOA));
    let query = query.to_vec().map_err(io::Error::other)?;
    let mut buffer = [0; 512];
    loop {
        socket.send(&query).await?;
        if let Some(length) = clock::within(RESEND_AFTER, socket.recv(&mut buffer)).await {
            // Another program, such as a resolver, may have the port.
            let response = Message::from_vec(&buffer[..length?]).map_err(io::Error::other)?;
            let is_ours = response.metadata.authoritative || response.metadata.truncation;
            return is_ours
                .then_some(())
                .ok_or_else(|| io::Error::other("not authoritative"));
        }
    }
}
