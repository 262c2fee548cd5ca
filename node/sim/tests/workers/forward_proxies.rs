//! Tests that a sidecar never sends the password of `--proxy` to a forward proxy that it can't use, and never prints it
//! (K-CON-1).

use crate::workers::fixture::offline_sidecar;
use crate::workers::server::{RequestHeaders, listen, respond};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pontoon_sim::{Worker, run, secs};

const PASSWORD: &str = "hunter2secret";
const PROXY: &str = "127.0.0.1:3128";

#[track_caller]
fn assert_no_password(log: &str) {
    let encoded = STANDARD.encode(format!("user:{PASSWORD}"));
    assert!(!log.contains(PASSWORD) && !log.contains(&encoded), "{log}");
}

#[test]
fn k_con_1_unusable_proxy_option_is_rejected_without_its_password() {
    run(async |sim| {
        let worker = Worker::start(&sim, "worker", "eu");
        listen(&worker, PROXY, async |_| panic!("the proxy was contacted"));
        let unsupported = "only http:// proxies are supported";
        let malformed = "is not http://";
        for (prefix, error) in [
            (format!("https://user:{PASSWORD}"), unsupported),
            (format!("HTTPS://user:{PASSWORD}"), unsupported),
            (format!("socks5://user:{PASSWORD}"), unsupported),
            (format!("socks5h://user:{PASSWORD}"), unsupported),
            (format!("user:{PASSWORD}"), malformed),
            (format!("http://user:{PASSWORD} "), malformed),
            (format!("http://localhost:1/{PASSWORD}"), malformed),
            (format!("http://localhost:1#{PASSWORD}"), malformed),
            (format!("http://localhost:1?{PASSWORD}"), malformed),
        ] {
            let sidecar =
                offline_sidecar(&sim, &worker, &["--proxy", &format!("{prefix}@{PROXY}")]);
            sim.advance(secs(1)).await;
            let exit = sidecar.process.exit().expect("it has exited");
            assert_eq!(exit.code, 64, "{prefix}: {exit:?}");
            assert!(
                exit.text.contains("--proxy") && exit.text.contains(error),
                "{exit:?}"
            );
        }
        assert_no_password(&sim.log());
    });
}

#[test]
fn k_con_1_errors_of_an_http_proxy_omit_its_password() {
    run(async |sim| {
        let [rejecting, closed] =
            ["rejecting", "closed"].map(|name| Worker::start(&sim, name, "eu"));
        listen(&rejecting, PROXY, async |mut stream| {
            RequestHeaders::read(&mut stream).await?;
            respond(&mut stream, 407, "").await
        });
        let url = format!("http://user:{PASSWORD}@{PROXY}");
        for worker in [rejecting, closed] {
            let sidecar = offline_sidecar(&sim, &worker, &["--proxy", &url]);
            sim.advance(secs(3)).await;
            assert!(sidecar.process.log().contains("proxy error: "));
        }
        assert_no_password(&sim.log());
    });
}
