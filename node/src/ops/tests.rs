//! Tests the ops port's responses, mostly without a socket.

use super::*;
use http_body_util::BodyExt;
use pontoon_net::tls::dial::Trust;
use ready::DirectoryFacts;
use tokio::io::AsyncWriteExt as _;

fn sources(alive: Result<(), String>, connected: bool) -> Sources {
    let group = move |name: &str, directory| GroupFacts {
        name: name.to_owned(),
        leader: Some("a".to_owned()),
        connected,
        applied: 12,
        failure_tolerance: 1,
        directory,
        ..Default::default()
    };
    Sources {
        alive: Arc::new(move || alive.clone()),
        facts: Arc::new(move || Facts {
            listening: true,
            age: Duration::ZERO,
            draining: false,
            founding: false,
            stale: None,
            is_expired: false,
            groups: vec![
                group("catalog", None),
                group(
                    "us-east",
                    Some(DirectoryFacts {
                        sessions_held: 4,
                        ..Default::default()
                    }),
                ),
            ],
            groups_expected: 2,
        }),
        overview: Arc::new(Overview::default),
        readiness: Arc::default(),
        state: Arc::new(NodeState::default),
        metrics: Arc::default(),
        clients: Arc::new(|_| {}),
        certificates: Arc::new(Vec::new),
        tls: None,
        console: None,
    }
}

#[tokio::test]
async fn metrics_show_certificate_expiry() {
    let mut sources = sources(Ok(()), true);
    let name = "pontoon_certificate_expiry_seconds";
    assert!(!get("/metrics", &sources).await.1.contains(name));
    let now = pontoon_net::clock::unix_seconds();
    let ends = vec![("node", now - 100), ("ca", now + 1_000_000)];
    sources.certificates = Arc::new(move || ends.clone());
    let (_, page) = get("/metrics", &sources).await;
    let value = |which: &str| {
        let start = format!("{name}{{certificate=\"{which}\"}} ");
        let line = page.lines().find_map(|line| line.strip_prefix(&start));
        line.unwrap().parse::<f64>().unwrap()
    };
    assert!((-160.0..=-100.0).contains(&value("node")));
    assert!((999_900.0..=1_000_000.0).contains(&value("ca")));
}

/// Sends `says` from 127.0.0.1, and returns the status line. It is empty if the connection is closed.
async fn said_to(proxies: &[&str], says: &[&[u8]]) -> String {
    let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let proxies = proxies.iter().map(|range| range.parse().unwrap()).collect();
    let serving = serve(listener, Proxies::new(proxies), sources(Ok(()), true));
    let serving = tasks::spawn(Kind::Worker, "a test", serving);
    client.write_all(&says.concat()).await.unwrap();
    let mut answer = Vec::new();
    let _or_reset = client.read_to_end(&mut answer).await;
    serving.abort();
    let answer = String::from_utf8(answer).unwrap();
    answer.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn a_probe_may_begin_with_the_header_of_a_trusted_load_balancer() {
    let probe = b"GET /readyz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let v1 = b"PROXY TCP4 192.0.2.7 198.51.100.1 56324 10083\r\n";
    // A LOCAL header, as in a load balancer's health check, with 3 bytes of TLVs.
    let v2 = b"\r\n\r\n\0\r\nQUIT\n\x20\x00\x00\x03\x04\x00\x00";
    for header in [&b""[..], v1, v2] {
        let answer = said_to(&["127.0.0.1"], &[header, probe]).await;
        assert_eq!(answer, "HTTP/1.1 200 OK", "{header:?}");
    }
    let (log, _guard) = pontoon_testing::Log::start();
    assert_eq!(said_to(&[], &[probe]).await, "HTTP/1.1 200 OK");
    for header in [&v1[..], v2] {
        assert_eq!(said_to(&["127.0.0.2"], &[header, probe]).await, "");
    }
    assert_eq!(log.lines("listen.ops_proxy_from"), 2, "{}", log.text());
    assert_eq!(
        said_to(&["127.0.0.1"], &[b"PROXY TCP4 x\r\n", probe]).await,
        ""
    );
}

#[tokio::test]
async fn o_con_1_ops_port_supports_tls_and_plaintext() {
    let ca = pontoon_testing::Ca::new();
    let request = b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    for certificate in [None, Certificate::of(Some(ca.tls("a")), None)] {
        let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut sources = sources(Ok(()), true);
        sources.tls = certificate;
        let has_tls = sources.tls.is_some();
        let serving = serve(listener, Proxies::default(), sources);
        let serving = tasks::spawn(Kind::Worker, "a test", serving);
        for secure in [false, true] {
            let stream = TcpStream::connect(address).await.unwrap();
            let mut stream: Box<dyn Duplex> = if secure {
                let trust = Trust::open(&ca.pem()).unwrap();
                let shaken = trust.http1(stream, &address.to_string()).await;
                assert_eq!(shaken.is_ok(), has_tls);
                let Ok(shaken) = shaken else {
                    continue;
                };
                Box::new(shaken)
            } else {
                Box::new(stream)
            };
            stream.write_all(request).await.unwrap();
            let mut answer = String::new();
            let _or_reset = stream.read_to_string(&mut answer).await;
            assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        }
        serving.abort();
    }
}

async fn get(path: &str, sources: &Sources) -> (u16, String) {
    let response = respond(&Method::GET, path, sources);
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn o_liv_1_livez_says_why_not() {
    let alive = get("/livez", &sources(Ok(()), true)).await;
    assert_eq!(alive, (200, "{\"alive\":true}\n".to_owned()));
    let (status, text) = get("/livez", &sources(Err("disk stuck".to_owned()), true)).await;
    assert_eq!(status, 503);
    assert!(text.contains("disk stuck"), "{text}");
}

#[tokio::test]
async fn o_liv_1_readyz_says_why_not() {
    let (status, text) = get("/readyz", &sources(Ok(()), true)).await;
    assert_eq!(status, 200);
    assert_eq!(
        text,
        "{\"ready\":true,\"opens_available\":true,\"why_not\":[]}\n"
    );
    let (status, text) = get("/readyz", &sources(Ok(()), false)).await;
    assert_eq!(status, 503);
    assert!(text.contains("us-east: no quorum"), "{text}");
}

#[tokio::test]
async fn metrics_show_groups_and_sessions() {
    let (status, text) = get("/metrics", &sources(Ok(()), true)).await;
    assert_eq!(status, 200);
    for line in [
        "pontoon_group_applied_index{group=\"catalog\"} 12",
        "pontoon_group_failure_tolerance{group=\"us-east\"} 1",
        "pontoon_sessions{region=\"us-east\",state=\"held\"} 4",
        "pontoon_slots_free{region=\"us-east\"} 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
}

#[tokio::test]
async fn other_paths_and_methods_are_refused() {
    let sources = sources(Ok(()), true);
    assert_eq!(get("/", &sources).await.0, 404);
    let response = respond(&Method::POST, "/readyz", &sources);
    assert_eq!(response.status(), 405);
    assert_eq!(response.headers()["allow"], "GET, HEAD");
}
