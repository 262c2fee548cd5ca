//! Tests of the TCP model. The first test also runs its steps on the kernel's sockets.

use crate::{Firewall, Process, Sim, millis, run, secs};
use pontoon_net::clock;
use pontoon_net::socket::{self, TcpListener, TcpStream};
use std::io::ErrorKind;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

async fn loopback_pair() -> (TcpStream, TcpStream) {
    let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    (client, listener.accept().await.unwrap().0)
}

async fn read(stream: &mut TcpStream) -> Result<usize, ErrorKind> {
    stream
        .read(&mut [0; 16])
        .await
        .map_err(|error| error.kind())
}

async fn closing_behaves_as_on_linux() {
    // A half-close leaves the other direction open.
    let (mut client, mut server) = loopback_pair().await;
    client.shutdown().await.unwrap();
    assert_eq!(read(&mut server).await, Ok(0));
    server.write_all(b"late").await.unwrap();
    assert_eq!(read(&mut client).await, Ok(4));

    // Closing with unread data resets. Earlier data is still delivered, and the error is reported once.
    let (mut client, mut server) = loopback_pair().await;
    client.write_all(b"unread").await.unwrap();
    server.peek(&mut [0]).await.unwrap();
    server.write_all(b"bye").await.unwrap();
    drop(server);
    assert_eq!(read(&mut client).await, Ok(3));
    assert_eq!(read(&mut client).await, Err(ErrorKind::ConnectionReset));
    assert_eq!(read(&mut client).await, Ok(0));
    assert_eq!(
        client.write(b"x").await.unwrap_err().kind(),
        ErrorKind::BrokenPipe
    );

    let (mut client, server) = loopback_pair().await;
    server.set_reset_on_close(true).unwrap();
    drop(server);
    assert_eq!(read(&mut client).await, Err(ErrorKind::ConnectionReset));

    // Writing to a closed socket fails once the reset has come back.
    let (mut client, server) = loopback_pair().await;
    drop(server);
    assert_eq!(read(&mut client).await, Ok(0));
    let endless = tokio::io::copy(&mut tokio::io::repeat(0), &mut client).await;
    assert_eq!(endless.unwrap_err().kind(), ErrorKind::BrokenPipe);
}

#[test]
fn closing_behaves_as_the_kernel_does() {
    run(async |_| closing_behaves_as_on_linux().await);
    let real = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    real.unwrap().block_on(closing_behaves_as_on_linux());
}

/// A connection from the test to a process on another machine.
async fn remote_pair(sim: &Sim) -> (TcpStream, TcpStream, Process) {
    let process = sim.machine("server", "eu").process("server");
    let address = process.machine().address(80);
    let listener = process.host().enter(|| TcpListener::bind(address)).unwrap();
    let client = TcpStream::connect(address).await.unwrap();
    (client, listener.accept().await.unwrap().0, process)
}

#[test]
fn latency_applies_to_the_handshake_and_to_data() {
    run(async |sim| {
        sim.network().set_latency("", "eu", millis(40));
        let (mut client, mut server, _) = remote_pair(&sim).await;
        assert_eq!(sim.elapsed(), millis(80));
        client.write_all(b"x").await.unwrap();
        assert_eq!(read(&mut server).await, Ok(1));
        assert_eq!(sim.elapsed(), millis(120));
    });
}

#[test]
fn a_writer_waits_for_a_reader() {
    run(async |sim| {
        let (mut client, mut server, _) = remote_pair(&sim).await;
        let data = vec![7; 4 << 20];
        assert!(timeout(secs(600), client.write_all(&data)).await.is_err());
        drop(client);
        let buffered = server.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(buffered, 512 << 10);
    });
}

#[test]
fn data_arrives_with_the_first_retransmission_after_a_partition() {
    run(async |sim| {
        let (mut client, mut server, process) = remote_pair(&sim).await;
        sim.network().set_isolated(process.machine().ip(), true);
        let start = clock::now();
        client.write_all(b"x").await.unwrap();
        assert!(timeout(secs(2), read(&mut server)).await.is_err());
        sim.network().heal();
        assert_eq!(read(&mut server).await, Ok(1));
        assert_eq!(start.elapsed(), millis(1 + 200 + 400 + 800 + 1600));
    });
}

#[test]
fn only_a_timeout_notices_a_dropped_connection() {
    run(async |sim| {
        let (mut client, mut server, _) = remote_pair(&sim).await;
        // An accepted connection always has keepalive.
        socket::keep_alive(&server).unwrap();
        assert!(timeout(secs(90), read(&mut server)).await.is_err());
        sim.network().connections()[0].drop_silently();
        let noticed = timeout(secs(61), read(&mut server)).await;
        assert_eq!(noticed, Ok(Err(ErrorKind::TimedOut)));
        assert!(timeout(secs(600), read(&mut client)).await.is_err());

        socket::set_user_timeout(&client).unwrap();
        client.write_all(b"x").await.unwrap();
        let noticed = timeout(secs(61), read(&mut client)).await;
        assert_eq!(noticed, Ok(Err(ErrorKind::TimedOut)));
    });
}

#[test]
fn a_killed_process_closes_and_a_rebooted_machine_resets() {
    run(async |sim| {
        let (mut client, _server, process) = remote_pair(&sim).await;
        process.kill();
        assert_eq!(read(&mut client).await, Ok(0));

        let (mut client, _server, process) = remote_pair(&sim).await;
        process.power_off();
        client.write_all(b"x").await.unwrap();
        assert!(timeout(secs(5), read(&mut client)).await.is_err());
        process.machine().process("server");
        assert_eq!(read(&mut client).await, Err(ErrorKind::ConnectionReset));
    });
}

#[test]
fn a_firewall_drops_or_rejects_new_connections() {
    run(async |sim| {
        let listener = socket::listen("a test", "0.0.0.0:80").await.unwrap();
        let address = sim.process().machine().address(80);
        let dial = async || {
            socket::dial(&address.to_string(), secs(5))
                .await
                .map(drop)
                .map_err(|error| error.kind())
        };
        assert_eq!(dial().await, Ok(()));
        sim.network().set_firewall(None, address, Firewall::Drop);
        assert_eq!(dial().await, Err(ErrorKind::TimedOut));
        sim.network().set_firewall(None, address, Firewall::Reject);
        assert_eq!(dial().await, Err(ErrorKind::ConnectionRefused));
        sim.network().heal();
        drop(listener);
        assert_eq!(dial().await, Err(ErrorKind::ConnectionRefused));
    });
}
