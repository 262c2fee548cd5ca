//! Tests of the link protocol's validation and timers. `pontoon_net::link` tests whole tunnels over links that fail.

use super::frame::{CONTROL_MAX, DATA_MAX, put_data_header};
use super::*;
use proptest::prelude::*;
use std::time::Duration;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

const RESUME: Resume = Resume {
    number: 1,
    received: 60,
    consumed: 50,
    window: WINDOW_INITIAL as u64,
    start: 0,
    end: 0,
};

/// A tunnel that has sent 100 bytes, of which 40 are acknowledged.
fn sender() -> Tunnel {
    let mut tunnel = Tunnel::default();
    tunnel.write(&[7; 100]);
    tunnel.transmit(&mut Vec::new());
    tunnel.advance(100);
    let received = 40;
    let consumed = 40;
    tunnel.on_frame(&Frame::Ack { received, consumed }).unwrap();
    tunnel
}

proptest! {
    #[test]
    fn frames_decode_the_same_however_the_input_is_split(size in 1..80_usize) {
        let round_trip = RoundTrip { min: ms(3), smoothed: ms(80) };
        let frames = [
            Frame::Ack { received: 9, consumed: 8 },
            Frame::Blocked(1 << 20),
            Frame::Window(1 << 19),
            Frame::Shrink,
            Frame::Fin(5),
            Frame::Close,
            Frame::Resume(RESUME),
            Frame::Ping(4),
            Frame::Pong(4),
            Frame::RoundTrip(round_trip),
            Frame::Open("order".into()),
            Frame::Opened,
            Frame::Rejected("reason".into()),
        ];
        let mut wire = Vec::new();
        for frame in &frames {
            put_data_header(&mut wire, 3);
            wire.extend(b"abc");
            frame.encode(&mut wire);
        }
        let mut decoder = Decoder::default();
let mut decoded = Vec::new();
let mut data = Vec::<u8>::new();
        for chunk in wire.chunks(size) {
            let mut input = chunk;
            while let Some(item) = decoder.next(&mut input).unwrap() {
                let end = chunk.len() - input.len();
                match item {
                    Item::Data(length) => data.extend(&chunk[end - length..end]),
                    Item::Frame(frame) => decoded.push(frame),
                }
            }
        }
        prop_assert_eq!(data, b"abc".repeat(frames.len()));
        prop_assert_eq!(decoded, frames);
    }
}

#[test]
fn k_con_8_oversized_frames_are_rejected_by_their_header() {
    for (kind, length) in [(0, DATA_MAX + 1), (11, CONTROL_MAX + 1)] {
        let header = (kind << 24 | length as u32).to_be_bytes();
        let decoded = Decoder::default().next(&mut &header[..]);
        assert_eq!(decoded, Err(Violation("oversized frame")));
    }
}

#[test]
fn k_con_8_invalid_resume_leaves_the_tunnel_unchanged() {
    type Change = fn(&mut Resume);
    let cases: [(Change, &str); 6] = [
        (|r| r.number = 0, "a resume with an old number"),
        (|r| r.received = 101, "an offset that was never sent"),
        (
            |r| (r.received, r.consumed) = (39, 39),
            "an offset that was already acknowledged",
        ),
        (|r| r.consumed = 61, "more consumed than received"),
        (|r| r.start = 1, "a resume that skips data"),
        (|r| r.window = u64::MAX, "a window out of range"),
    ];
    let mut tunnel = sender();
    let before = format!("{tunnel:?}");
    for (change, violation) in cases {
        let mut resume = RESUME;
        change(&mut resume);
        assert_eq!(tunnel.accept(&resume), Err(Violation(violation)));
        assert_eq!(format!("{tunnel:?}"), before);
    }
    let ours = tunnel.accept(&RESUME).unwrap();
    assert_eq!((ours.start, ours.end), (60, 100));
    assert!(tunnel.accept(&RESUME).is_err(), "a replay");
}

#[test]
fn k_con_8_data_beyond_the_credit_is_rejected() {
    let mut tunnel = Tunnel::default();
    assert_eq!(tunnel.on_data(WINDOW_INITIAL), Ok(0));
    assert_eq!(tunnel.on_data(1), Err(Violation("data beyond the credit")));
    tunnel.consume(1);
    assert_eq!(tunnel.on_data(1), Ok(0));
}

#[test]
fn k_con_8_peer_cannot_impose_a_larger_window() {
    let mut tunnel = sender();
    assert!(tunnel.on_frame(&Frame::Window(1 << 20)).is_err());
    assert_eq!(tunnel.credit(), WINDOW_INITIAL - 60);
}

#[test]
fn abandoned_data_is_not_retransmitted() {
    let mut tunnel = sender();
    tunnel.abandon();
    let ours = tunnel.accept(&RESUME).unwrap();
    assert_eq!(ours.start, ours.end);
    let mut sent = Vec::new();
    let mut close = Vec::new();
    tunnel.transmit(&mut sent);
    Frame::Close.encode(&mut close);
    assert_eq!(sent, close);
}

#[test]
fn silence_after_a_ping_makes_a_link_overdue_and_then_suspect() {
    let mut liveness = Liveness::new(ms(100));
    let quiet = ms(1_000);
    assert_eq!(
        liveness.check(ms(400), quiet),
        (LivenessStatus::Alive, ms(600))
    );
    assert_eq!(
        liveness.check(ms(1_000), quiet),
        (LivenessStatus::Ping, ms(700))
    );
    assert_eq!(liveness.ping(ms(1_000)), Some(1));
    assert_eq!(
        liveness.check(ms(1_700), quiet),
        (LivenessStatus::Overdue, ms(1_200))
    );
    assert_eq!(liveness.check(ms(2_900), quiet).0, LivenessStatus::Suspect);
    // The pong may be queued behind other bytes.
    liveness.received(ms(2_950));
    assert_eq!(liveness.check(ms(3_000), quiet).0, LivenessStatus::Alive);
}

#[test]
fn round_trip_ignores_outages_and_old_pongs() {
    let mut liveness = Liveness::new(ms(100));
    liveness.ping(ms(0));
    liveness.pong(ms(15_000), 1);
    liveness.ping(ms(20_000));
    liveness.pong(ms(20_001), 1);
    assert_eq!(liveness.round_trip().smoothed, ms(100));
    liveness.pong(ms(20_030), 2);
    assert_eq!(liveness.round_trip(), RoundTrip::of_sample(ms(30)));
}

#[test]
fn k_con_8_only_two_slow_samples_raise_the_round_trip() {
    for (connect, pings, expected) in [
        (40, &[2_500][..], 40),
        (40, &[40, 2_500, 40, 40, 2_500], 40),
        (40, &[2_500, 40, 2_500], 1_270),
        (40, &[2_500, 2_500, 40], 1_885),
        (2_500, &[], 400),
        (2_500, &[40], 40),
        (2_500, &[2_500], 1_450),
    ] {
        let mut liveness = Liveness::new(ms(connect));
        liveness.set_round_trip(RoundTrip::of_connect(ms(connect), ms(40)));
        for sample in pings {
            let number = liveness.ping(ms(0)).unwrap();
            liveness.pong(ms(*sample), number);
        }
        assert_eq!(
            liveness.round_trip().smoothed,
            ms(expected),
            "{connect}, {pings:?}"
        );
    }
}
