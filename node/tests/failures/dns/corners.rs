//! Tests edge cases of the nodes' DNS service: unsupported and malformed queries, rate limiting, and idle TCP connections.

use super::asking::receive;
use super::asking::{ANSWER_WITHIN, connect, exchange, framed, next, question, says, tools};
use super::world::{RATE, SEEN_WITHIN, World, ZONE, home};
use crate::support::{alone, wait};
use pontoon_net::clock;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;
use trust_dns_resolver::proto::op::{Message, ResponseCode};

#[test]
fn unsupported_and_malformed_queries_get_standard_responses() {
    if !tools().contains(&"dig") {
        return;
    }
    let world = World::get();
    let _alone = alone();
    let to = world.dns("eu-1");
    let name = format!("_pontoon-client._tcp.eu.{ZONE}");
    for (arguments, wanted) in [
        (vec!["+edns=1", "+noednsnegotiation", ZONE, "A"], "BADVERS"),
        (vec!["+opcode=status", ZONE, "A"], "NOTIMP"),
        (vec!["+opcode=notify", ZONE, "SOA"], "NOTIMP"),
        (vec!["CH", "TXT", "version.bind"], "REFUSED"),
        (vec!["example.com", "A"], "REFUSED"),
        (vec!["nobody.eu.example.com", "A"], "REFUSED"),
        (vec![name.as_str(), "TXT"], "NOERROR"),
    ] {
        let said = says("dig", to, &arguments);
        assert!(
            said.contains(&format!("status: {wanted}")),
            "{arguments:?}: {said}"
        );
    }
    let missing = format!("nobody.{ZONE}");
    for program in tools() {
        let said = says(program, to, &[&missing, "A"]);
        assert!(said.contains("status: NXDOMAIN"), "{program}: {said}");
        assert!(said.contains("SOA"), "{program}: {said}");
        let said = says(program, to, &["+tcp", ZONE, "AXFR"]);
        let refused = said.contains("Transfer failed") || said.contains("REFUSED");
        assert!(refused, "{program}: {said}");
    }
    // Resolvers randomize the case of a name against spoofing, so the response must preserve it.
    let mixed: String = name
        .chars()
        .enumerate()
        .map(|(at, letter)| {
            if at % 2 == 0 {
                letter.to_ascii_uppercase()
            } else {
                letter
            }
        })
        .collect();
    let bytes = question(&mixed, "SRV");
    let answer = exchange(to, home("eu"), &bytes).expect("an answer");
    assert_eq!(answer[12..bytes.len()], bytes[12..]);
    // Garbage with a complete header gets FORMERR. A message that is itself a response is dropped.
    let garbage = exchange(to, home("eu"), &[7; 40]);
    assert!(garbage.is_some_and(|answer| answer[..2] == [7, 7]));
    let before = world.metrics("eu-1", "pontoon_dns_dropped_total{reason=\"response\"}");
    let socket = UdpSocket::bind((home("eu"), 0)).expect("a socket");
    let mut response = question(ZONE, "A");
    response[2] |= 0x80;
    socket.send_to(&response, to).expect("sent");
    socket.send_to(&[0; 3], to).expect("sent");
    socket.send_to(&bytes, to).expect("sent");
    socket.set_read_timeout(Some(ANSWER_WITHIN)).expect("set");
    let mut buffer = [0; 1_500];
    let (length, _) = receive(&socket, &mut buffer).expect("an answer");
    assert_eq!(
        buffer[12..bytes.len()],
        bytes[12..],
        "{length}: only the question is answered"
    );
    let after = world.metrics("eu-1", "pontoon_dns_dropped_total{reason=\"response\"}");
    assert_eq!(after - before, 1.0);
    // Pipelined queries on one connection, sent in fragments. The last is garbage, which closes the connection.
    let mut stream = connect(to);
    let all = [
        framed(&bytes),
        framed(&question(ZONE, "NS")),
        framed(&[1, 2, 3]),
    ]
    .concat();
    for piece in all.chunks(7) {
        stream.write_all(piece).expect("sent");
    }
    assert_eq!(next(&mut stream).answers.len(), 2);
    assert_eq!(
        next(&mut stream).metadata.response_code,
        ResponseCode::NoError
    );
    assert_eq!(stream.read_to_end(&mut Vec::new()).expect("the end"), 0);
    let refused = "pontoon_dns_queries_total{type=\"A\",outcome=\"refused\"}";
    assert!(world.metrics("eu-1", refused) >= 2.0);
}

#[test]
fn flood_is_rate_limited_only_for_its_prefix() {
    let world = World::get();
    let _alone = alone();
    let to = world.dns("ap-2");
    let flood = UdpSocket::bind((Ipv4Addr::new(127, 9, 9, 9), 0)).expect("a socket");
    let bytes = question(ZONE, "A");
    flood.set_nonblocking(true).expect("set");
    let mut whole = 0;
    let mut cut = 0;
    let mut buffer = [0; 1_500];
    let start = clock::now();
    while cut < 10 {
        assert!(
            start.elapsed() < SEEN_WITHIN,
            "not held up after {whole} responses"
        );
        // A burst fits into the socket buffers of both ends, so the kernel drops nothing.
        for _ in 0..100 {
            flood.send_to(&bytes, to).expect("sent");
        }
        // Another prefix is served. The node responds in order, so it has also finished the burst.
        assert_eq!(world.addresses("ap-2", "ap", ZONE).len(), 2);
        while let Ok((length, _)) = receive(&flood, &mut buffer) {
            let answer = Message::from_vec(&buffer[..length]).expect("a message");
            if answer.metadata.truncation {
                cut += 1;
            } else {
                whole += 1;
            }
        }
    }
    assert!(whole >= RATE, "{whole} {cut}");
    // A client that gets a truncated response is served over TCP.
    let mut stream = connect(to);
    stream.write_all(&framed(&bytes)).expect("sent");
    assert_eq!(next(&mut stream).answers.len(), 2);
    wait::until(SEEN_WITHIN, "what was dropped is counted", || {
        let dropped = world.metrics("ap-2", "pontoon_dns_dropped_total{reason=\"rate\"}");
        (dropped >= 1.0).then_some(())
    });
    assert!(world.metrics("ap-2", "pontoon_dns_limited_total") >= 10.0);
}

#[test]
fn idle_tcp_connection_is_closed() {
    let world = World::get();
    let server = world.dns("us-2");
    // Before the connection, so that a slow machine can only lengthen the measured time.
    let began = clock::now();
    let mut stream = connect(server);
    stream.set_read_timeout(Some(2 * SEEN_WITHIN)).expect("set");
    assert_eq!(stream.read_to_end(&mut Vec::new()).expect("the end"), 0);
    assert!(
        began.elapsed() >= Duration::from_secs(9),
        "{:?}",
        began.elapsed()
    );
}
