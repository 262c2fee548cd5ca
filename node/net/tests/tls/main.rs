//! Tests of TLS: the errors for invalid certificate files, reloading and its log messages, and whether a TLS port accepts plaintext.

mod handshakes;

use pontoon_net::clock;
use pontoon_net::tls::make::Validity;
use pontoon_net::tls::*;
use pontoon_testing::{CLUSTER, Ca, Log};
use std::fs;
use std::time::Duration;

/// The error from loading these files for the node `n1` of the cluster `dev`.
fn problem(files: &Files) -> String {
    match Tls::open(files.clone(), "n1", CLUSTER) {
        Ok(_) => panic!("{files:?} were taken"),
        Err(problem) => problem.0,
    }
}

#[test]
fn o_cfg_1_each_invalid_file_is_reported_with_cause_and_advice() {
    let ca = Ca::new();
    let good = ca.files("n1");
    let other = ca.files("n2");
    let stranger = Ca::new();
    let foreign = stranger.files("n1");
    let wrong = |change: &dyn Fn(&mut Files)| {
        let mut files = good.clone();
        change(&mut files);
        problem(&files)
    };
    let file = |name: &str, text: &str| {
        let path = ca.folder.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let cut = fs::read_to_string(&good.cert).unwrap();
    let cut = file("cut.pem", &cut[..cut.len() - 40]);
    let sealed = file(
        "sealed.key",
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
    );
    let empty = file("empty.pem", "\n");
    let text = file("text.pem", "hello\n");
    let missing = ca.folder.path().join("missing.pem");
    let ca_pem = &good.ca;
    let cert = &good.cert;
    let key = &good.key;
    type Change<'a> = &'a dyn Fn(&mut Files);
    let cases: [(Change<'_>, &str, &std::path::Path, &str); 14] = [
        (
            &|f| f.ca = missing.clone(),
            "tls.ca_file",
            &missing,
            "cannot read",
        ),
        (
            &|f| f.cert = missing.clone(),
            "tls.cert_file",
            &missing,
            "cannot read",
        ),
        (
            &|f| f.key = missing.clone(),
            "tls.key_file",
            &missing,
            "cannot read",
        ),
        (&|f| f.ca = empty.clone(), "tls.ca_file", &empty, "is empty"),
        (
            &|f| f.key = empty.clone(),
            "tls.key_file",
            &empty,
            "is empty",
        ),
        (
            &|f| f.cert = text.clone(),
            "tls.cert_file",
            &text,
            "no PEM certificate",
        ),
        (
            &|f| f.key = text.clone(),
            "tls.key_file",
            &text,
            "no PEM private key",
        ),
        (
            &|f| f.cert = cut.clone(),
            "tls.cert_file",
            &cut,
            "is truncated",
        ),
        (
            &|f| f.ca = key.clone(),
            "tls.ca_file",
            key,
            "a private key but no certificate",
        ),
        (
            &|f| f.ca = cert.clone(),
            "tls.ca_file",
            cert,
            "not a CA certificate",
        ),
        (
            &|f| f.key = cert.clone(),
            "tls.key_file",
            cert,
            "no PEM private key",
        ),
        (
            &|f| f.key = sealed.clone(),
            "tls.key_file",
            &sealed,
            "is encrypted",
        ),
        (
            &|f| f.key = other.key.clone(),
            "tls.key_file",
            &other.key,
            "does not match the certificate",
        ),
        (
            &|f| *f = other.clone(),
            "tls.cert_file",
            &other.cert,
            "n2.dev.pontoon, 127.0.0.1, and not for n1.dev.pontoon",
        ),
    ];
    for (change, asked, path, what) in cases {
        let text = wrong(change);
        assert!(text.starts_with(asked), "{asked}: {text}");
        assert!(text.contains(&*path.to_string_lossy()), "{text}");
        assert!(text.contains(what), "{what}: {text}");
        assert_eq!(text.lines().count(), 1, "{text}");
    }
    let text = wrong(&|f| {
        *f = Files {
            ca: ca_pem.clone(),
            ..foreign.clone()
        }
    });
    let both = text.starts_with("tls.cert_file") && text.contains(&*ca_pem.to_string_lossy());
    assert!(both && text.contains("not signed by a CA"), "{text}");
}

#[test]
fn o_cfg_1_expired_or_not_yet_valid_certificate_is_rejected() {
    let ca = Ca::new();
    let now = clock::unix_seconds();
    let at = |from, until| {
        let files = ca.put("n1", &ca.issue("n1", Validity { from, until }));
        problem(&files)
    };
    let over = at(now - 90_000, now - 60);
    assert!(
        over.contains(&format!("expired on {}", clock::date(now - 60))),
        "{over}"
    );
    let early = at(now + 90_000, now + 180_000);
    assert!(early.contains("clock"), "{early}");
}

/// Waits for a log line. The paused clock advances only while all tasks are idle.
async fn logged(log: &Log, text: &str) {
    let give_up = clock::now() + Duration::from_secs(60);
    while log.lines(text) == 0 {
        assert!(clock::now() < give_up, "{text} is not in\n{}", log.text());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn o_log_1_changed_files_are_reloaded_errors_logged_once_and_keys_never() {
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    let tls = ca.tls("n1");
    let before = tls.expiry();
    let following = pontoon_net::tasks::spawn(
        pontoon_net::tasks::Kind::Worker,
        "test",
        reload::follow(tls.clone()),
    );
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(log.lines("certificates"), 0, "{}", log.text());

    let longer = Validity::of_days(clock::unix_seconds(), 60);
    let pair = ca.issue("n1", longer);
    let files = ca.put("n1", &pair);
    logged(&log, "reloaded the node's certificates").await;
    assert_ne!(tls.expiry(), before);
    let taken = tls.expiry();

    let broken = ca.issue("n1", Validity::of_days(clock::unix_seconds(), 30));
    fs::write(&files.key, &broken.key).unwrap();
    logged(&log, "keeping the previous ones").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(log.lines("keeping the previous ones"), 1, "{}", log.text());
    assert_eq!(
        log.lines("does not match the certificate"),
        1,
        "{}",
        log.text()
    );
    assert_eq!(tls.expiry(), taken);

    // A truncated key is not logged either.
    let (half, _) = pair.key.split_at(pair.key.len() / 2);
    fs::write(&files.key, half).unwrap();
    logged(&log, "is truncated").await;

    let mut short = Validity::of_days(clock::unix_seconds(), 3);
    short.until -= 3600;
    ca.put("n1", &ca.issue("n1", short));
    logged(&log, "expires in 2 days").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(log.lines("expires in 2 days"), 1, "{}", log.text());
    following.abort();
    let text = log.text();
    for key in [&pair.key, &broken.key] {
        for line in key.lines().filter(|line| !line.starts_with("-----")) {
            assert!(!text.contains(line), "a key is in the log");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn future_certificate_is_loaded_once_it_is_valid() {
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    let tls = ca.tls("n1");
    let following = pontoon_net::tasks::spawn(
        pontoon_net::tasks::Kind::Worker,
        "test",
        reload::follow(tls.clone()),
    );
    tokio::time::sleep(Duration::from_secs(10)).await;
    let now = clock::unix_seconds();
    let renewed = Validity {
        from: now + 3,
        until: now + 60 * 86_400,
    };
    ca.put("n1", &ca.issue("n1", renewed));
    logged(&log, "is not valid before").await;
    // Certificates are checked against the system clock, which a test can't advance.
    tokio::time::resume();
    logged(&log, "reloaded the node's certificates").await;
    assert_eq!(tls.expiry().node, renewed.until);
    assert_eq!(log.lines("is not valid before"), 1, "{}", log.text());
    following.abort();
}

#[tokio::test]
async fn port_accepts_plaintext_only_if_allowed() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_stream::StreamExt as _;
    let (log, _guard) = Log::start();
    let ca = Ca::new();
    for allowed in [true, false] {
        let port = accept::Port::new("worker", Some(ca.tls("n1")), accept::ClientAuth::None)
            .allow_clear_text(allowed);
        let listener = pontoon_net::socket::listen("tests", "127.0.0.1:0")
            .await
            .unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut incoming = accept::incoming(listener, port);
        let within = Duration::from_secs(5);
        let mut clear = pontoon_net::socket::dial(&address, within).await.unwrap();
        clear.write_all(b"CONNECT / HTTP/1.1\r\n").await.unwrap();
        if allowed {
            let mut stream = incoming.next().await.unwrap().unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), b'C');
        } else {
            assert_eq!(clear.read_u8().await.unwrap(), 21, "an alert");
            assert_eq!(
                log.lines("the client uses plaintext, but this port uses TLS"),
                1
            );
        }
        let trust = dial::Trust::open(&ca.pem()).unwrap();
        let socket = pontoon_net::socket::dial(&address, within).await.unwrap();
        let (dialed, accepted) = tokio::join!(trust.http1(socket, &address), incoming.next());
        dialed.unwrap().write_all(b"x").await.unwrap();
        assert_eq!(accepted.unwrap().unwrap().read_u8().await.unwrap(), b'x');
    }
}
