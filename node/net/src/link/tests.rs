//! Tests of resumable tunnels: data integrity, flow control and link reuse. The links are in memory and fail at chosen byte
//! offsets, on paused time.

use super::*;
use pontoon_proto::link::{Frame, RoundTrip, WINDOW_INITIAL};
use proptest::prelude::*;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{sleep, timeout};

/// A link that breaks once this many bytes have passed towards the node or towards the sidecar.
#[derive(Clone, Copy, Debug)]
struct Cut {
    up: u64,
    down: u64,
    /// Neither end is notified.
    is_silent: bool,
}

const NO_CUT: Cut = Cut {
    up: u64::MAX,
    down: u64::MAX,
    is_silent: false,
};

/// The node's and the sidecar's end of a link.
fn connect(cut: Cut, round_trip: Duration) -> (Link, Link) {
    let (node, near) = duplex(20_000);
    let (sidecar, far) = duplex(3_000);
    crate::tasks::spawn(crate::tasks::Kind::Worker, "wire", wire(near, far, cut));
    (
        Link::accepted(Box::new(node), round_trip),
        Link::dialed(Box::new(sidecar), &[], RoundTrip::of_sample(round_trip)),
    )
}

async fn wire(mut node: DuplexStream, mut sidecar: DuplexStream, cut: Cut) {
    let (from_node, mut to_node) = tokio::io::split(&mut node);
    let (from_sidecar, mut to_sidecar) = tokio::io::split(&mut sidecar);
    let mut up = from_sidecar.take(cut.up);
    let mut down = from_node.take(cut.down);
    tokio::select! {
        biased;
        _ = tokio::io::copy(&mut up, &mut to_node) => {}
        _ = tokio::io::copy(&mut down, &mut to_sidecar) => {}
    }
    if cut.is_silent {
        std::future::pending().await
    }
}

/// Drives the node's end, which waits to be resumed.
async fn keep_node(mut driver: Driver) {
    while !matches!(driver.event().await, Event::Closed(_)) {}
}

/// Drives the sidecar's end, and resumes it on a new link after each failure.
async fn keep_sidecar(mut driver: Driver, node: Handle, mut cuts: impl Iterator<Item = Cut>) {
    let is_over = Arc::new(AtomicBool::new(false));
    loop {
        match driver.event().await {
            Event::Closed(_) => return,
            // The node's last frame was lost. A real node rejects the CONNECT of the resume.
            Event::Down if is_over.load(Ordering::Relaxed) => {
                driver.fail(&io::ErrorKind::ConnectionReset.into())
            }
            Event::Down => {
                let (mut theirs, ours) = connect(cuts.next().unwrap_or(NO_CUT), FAR);
                driver.resume_on(ours);
                let node = node.clone();
                let is_over = Arc::clone(&is_over);
                crate::tasks::spawn(crate::tasks::Kind::Worker, "accept", async move {
                    if let Ok(Frame::Resume(resume)) = theirs.next().await
                        && let Err(error) = node.accept(theirs, &resume)
                        && error.kind() == io::ErrorKind::NotConnected
                    {
                        is_over.store(true, Ordering::Relaxed);
                    }
                });
            }
            Event::Up | Event::Rejected(_) | Event::Overdue | Event::Move | Event::InUse => {}
        }
    }
}

/// A round trip at which windows grow.
const FAR: Duration = Duration::from_millis(50);

fn pattern(length: usize, seed: usize) -> Vec<u8> {
    let byte = |at: usize| (at.wrapping_mul(2_654_435_761) >> 13) as u8;
    (seed..seed + length).map(byte).collect()
}

/// Writes `bytes` in pieces while it reads the peer's stream, and pauses in between.
async fn exchange(stream: Stream, bytes: &[u8], piece: usize) -> io::Result<Vec<u8>> {
    let (mut from, mut to) = tokio::io::split(stream);
    let write = async {
        for (count, piece) in bytes.chunks(piece).enumerate() {
            to.write_all(piece).await?;
            if count % 16 == 15 {
                sleep(Duration::from_millis(900)).await;
            }
        }
        to.shutdown().await
    };
    let read = async {
        let mut all = Vec::new();
        let mut buffer = vec![0; piece];
        for count in 0.. {
            match from.read(&mut buffer).await? {
                0 => break,
                length => all.extend_from_slice(&buffer[..length]),
            }
            if count % 64 == 3 {
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(all)
    };
    Ok(tokio::try_join!(write, read)?.1)
}

/// Runs two applications on a tunnel whose links have these cuts. Returns when both have returned.
async fn run<N: Future, S: Future>(
    cuts: &[Cut],
    node: impl FnOnce(Stream) -> N,
    sidecar: impl FnOnce(Stream) -> S,
) -> (N::Output, S::Output) {
    let mut cuts = cuts.iter().copied();
    let links = connect(cuts.next().unwrap_or(NO_CUT), FAR);
    let (near, near_driver) = tunnel(Side::Node);
    let (far, far_driver) = tunnel(Side::Sidecar);
    near_driver.attach(links.0);
    far_driver.attach(links.1);
    let handles = (near_driver.handle().clone(), far_driver.handle().clone());
    let results = (std::cell::Cell::new(None), std::cell::Cell::new(None));
    let mut done = tokio::time::interval(FAR);
    let applications = (async { results.0.set(Some(node(near).await)) }, async {
        results.1.set(Some(sidecar(far).await))
    });
    let keeper = keep_sidecar(far_driver, handles.0.clone(), cuts);
    // Each end has a waker of its own, so that a missing wake-up shows.
    let mut ends: futures::stream::FuturesUnordered<_> = [
        futures::FutureExt::boxed_local(drive(handles.0, applications.0, keep_node(near_driver))),
        futures::FutureExt::boxed_local(drive(handles.1, applications.1, keeper)),
    ]
    .into_iter()
    .collect();
    let mut near = None;
    let mut far = None;
    let both = async {
        while near.is_none() || far.is_none() {
            tokio::select! {
                biased;
                Some(()) = futures::StreamExt::next(&mut ends) => {}
                _ = done.tick() => {}
            }
            near = near.take().or(results.0.take());
            far = far.take().or(results.1.take());
        }
    };
    timeout(Duration::from_secs(600), both)
        .await
        .expect("no hang");
    (near.unwrap(), far.unwrap())
}

fn paused<T>(test: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(test)
}

/// Many cuts fall within the first frames, and so within the resume.
fn cut() -> impl Strategy<Value = Cut> {
    let offset = || prop_oneof![0..120_u64, 0..5_000_u64, 0..400_000_u64, Just(u64::MAX)];
    (offset(), offset(), any::<bool>()).prop_map(|(up, down, is_silent)| Cut {
        up,
        down,
        is_silent,
    })
}

proptest! {
    #[test]
    fn k_con_8_no_byte_is_lost_repeated_or_reordered_wherever_links_break(
        cuts in prop::collection::vec(cut(), 1..12),
        lengths in [0..700_000_usize, 0..700_000],
        pieces in [300..100_000_usize, 300..100_000],
    ) {
        let request = pattern(lengths[0], 1);
let response = pattern(lengths[1], 77);
        let (at_node, at_sidecar) = paused(run(
            &cuts,
            |stream| exchange(stream, &request, pieces[0]),
            |stream| exchange(stream, &response, pieces[1]),
        ));
        prop_assert!(at_node.unwrap() == response, "the response differs");
        prop_assert!(at_sidecar.unwrap() == request, "the request differs");
    }

    #[test]
    fn c_err_10_truncated_stream_is_delivered_and_then_reset(cuts in prop::collection::vec(cut(), 0..4)) {
        let response = pattern(100_000, 5);
        let ((received, error), ()) = paused(run(
            &cuts,
            async |mut stream: Stream| {
                let mut received = Vec::new();
                let error = stream.read_to_end(&mut received).await.unwrap_err();
                (received, error)
            },
            async |mut stream: Stream| stream.write_all(&response).await.unwrap(),
        ));
        prop_assert!(received == response, "the response differs");
        prop_assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}

/// Random cuts rarely fall within the last frames.
#[test]
fn k_con_8_short_exchange_survives_a_cut_at_every_offset() {
    let request = pattern(30, 1);
    let response = pattern(40, 77);
    for offset in 0..200 {
        for (up, down) in [(offset, u64::MAX), (u64::MAX, offset)] {
            for is_silent in [false, true] {
                let cut = Cut {
                    up,
                    down,
                    is_silent,
                };
                let (at_node, at_sidecar) = paused(run(
                    &[cut],
                    async |stream| {
                        let received = exchange(stream, &request, 20).await;
                        // The run continues while the tunnel closes.
                        sleep(Duration::from_secs(10)).await;
                        received
                    },
                    |stream| exchange(stream, &response, 20),
                ));
                assert_eq!(at_node.ok().as_ref(), Some(&response), "{cut:?}");
                assert_eq!(at_sidecar.ok().as_ref(), Some(&request), "{cut:?}");
            }
        }
    }
}

#[test]
fn k_con_8_stalled_reader_costs_one_window_and_blocks_nothing_else() {
    let (written, ()) = paused(run(
        &[],
        async |mut stream: Stream| {
            let mut written = 0;
            let pause = Duration::from_secs(30);
            while let Ok(count) = timeout(pause, stream.write(&[0; 10_000])).await {
                written += count.unwrap();
            }
            assert_eq!(stream.read_u8().await.unwrap(), 42);
            written
        },
        async |mut stream: Stream| {
            sleep(Duration::from_secs(60)).await;
            stream.write_u8(42).await.unwrap();
        },
    ));

    assert_eq!(written, WINDOW_INITIAL);
}

#[test]
fn window_grows_on_a_short_path_if_the_reader_catches_up() {
    paused(async {
        let links = connect(NO_CUT, Duration::ZERO);
        let (mut near, node) = tunnel(Side::Node);
        let (mut far, sidecar) = tunnel(Side::Sidecar);
        node.attach(links.0);
        sidecar.attach(links.1);
        let handles = (node.handle().clone(), sidecar.handle().clone());
        let write = async move {
            let mut written = 0;
            let pause = Duration::from_millis(500);
            while let Ok(count) = timeout(pause, near.write(&[0; 10_000])).await {
                written += count.unwrap();
            }
            written
        };
        let read = async move {
            sleep(Duration::from_millis(1)).await;
            far.read_exact(&mut vec![0; 4 << 20]).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        };

        let (written, ()) = tokio::join!(
            drive(handles.0, write, keep_node(node)),
            drive(handles.1, read, keep_node(sidecar)),
        );

        let unread = written - (4 << 20);
        assert!((WINDOW_INITIAL + 1..=1 << 20).contains(&unread), "{unread}");
    });
}

#[test]
fn link_carries_another_tunnel_after_a_close() {
    paused(async {
        let mut links = connect(NO_CUT, FAR);
        for round in 0..3 {
            let end = async |side, link, bytes: Vec<u8>| {
                let (stream, mut driver) = tunnel(side);
                driver.attach(link);
                let handle = driver.handle().clone();
                let mut free = None;
                let keeper = async {
                    if let Event::Closed(link) = driver.event().await {
                        free = link;
                    }
                };
                let received = drive(handle, exchange(stream, &bytes, 1_000), keeper).await;
                (received.unwrap(), *free.expect("a free link"))
            };
            let request = pattern(5_000, round);
            let response = pattern(9_000, round + 9);
            let (node, sidecar) = tokio::join!(
                end(Side::Node, links.0, request.clone()),
                end(Side::Sidecar, links.1, response.clone()),
            );
            assert!(node.0 == response && sidecar.0 == request);
            links = (node.1, sidecar.1);
        }
    });
}
