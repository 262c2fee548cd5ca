//! Tests that revoking a key ends its access: a client key's calls in flight (C-KEY-10), and a worker key's tunnels (K-ATT-4c).

use crate::calls::ending::{assert_aborted, assert_open, stream, token};
use crate::calls::support::{Fixture, ONE_NODE};
use crate::calls::worker_keys::worker_key;
use pontoon_sim::{Cluster, run, secs};

#[test]
fn c_key_10_revocation_aborts_the_calls_of_a_key_and_its_tokens_at_all_nodes() {
    for options in [&["--slots", "8"][..], &["--slots", "8", "--stateless"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
            let (other, _sidecar) = fixture.serve("app", options).await;
            let backend = fixture.with_key(&other, &["--may-mint"]).await;
            let expiring = fixture.with_key(&other, &["--expires-in", "10s"]).await;
            let ada = token(&fixture, &backend, "ada").await;
            let mut revoked = [
                stream(&fixture, 1, &backend).await,
                stream(&fixture, 2, &ada).await,
            ];
            let mut kept = [
                stream(&fixture, 1, &other).await,
                stream(&fixture, 2, &expiring).await,
            ];
            let sessions = fixture.sessions().await.len();

            fixture
                .admin(&["key", "revoke", &backend.key_id, "--keep-calls"])
                .await;
            sim.advance(secs(20)).await;
            for call in &mut revoked {
                assert_open(call).await;
            }
            let began = sim.elapsed();
            fixture.admin(&["key", "revoke", &backend.key_id]).await;
            for call in revoked {
                assert_aborted(call).await;
            }
            assert!(sim.elapsed() - began < secs(2));
            for call in &mut kept {
                assert_open(call).await;
            }
            assert_eq!(fixture.sessions().await.len(), sessions);
        });
    }
}

#[test]
fn c_key_10_pruning_a_key_aborts_its_calls_unless_they_are_kept() {
    for flags in [&[][..], &["--keep-calls"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let (function, _sidecar) = fixture
                .serve("app", &["--name", "v1", "--slots", "2"])
                .await;
            let file = fixture.nodes[0].command(&["catalog", "show"]).await;
            let file = fixture.file("catalog.toml", &file.expect("a file"));
            let pruned = fixture.with_key(&function, &[]).await;
            let mut call = stream(&fixture, 0, &pruned).await;
            fixture
                .admin(&[&["apply", "-f", &file, "--prune", "--yes"], flags].concat())
                .await;
            sim.advance(secs(2)).await;
            assert_eq!(call.exchange("ping").await.is_some(), !flags.is_empty());
        });
    }
}

/// Proves K-ATT-4c.
#[test]
fn worker_with_a_revoked_key_gets_no_call_until_it_presents_another() {
    for members in [&ONE_NODE[..], &Cluster::THREE_REGIONS] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, members).await;
            let (function, sidecar) = fixture
                .serve("app", &["--slots", "2", "--window", "10m", "--wait", "2s"])
                .await;
            let last = &fixture.nodes[members.len() - 1];
            let id = fixture.client.sum(last, &function, &[]).await.session();
            let resume = async || {
                fixture
                    .client
                    .sum(last, &function, &[("nvcf-reqid", &id)])
                    .await
            };
            let mut call = stream(&fixture, members.len() - 1, &function).await;

            fixture
                .admin(&["key", "revoke", &function.worker_key_id])
                .await;
            sim.advance(secs(8)).await;
            assert_open(&mut call).await;
            sim.advance(secs(6)).await;
            let received = sidecar.worker.received().len();
            assert_eq!(call.exchange("secret").await, None);
            assert!(!resume().await.is_ok());
            assert_eq!(sidecar.worker.received().len(), received);

            let key = worker_key(&fixture, &function, &[]).await;
            std::fs::write(&sidecar.key_file, &key.secret).expect("a writable directory");
            let resumes = async || Some(resume().await).filter(|response| response.is_ok());
            assert_eq!(
                sim.within(secs(30), "the session continues", resumes)
                    .await
                    .sum(),
                2
            );
        });
    }
}

/// Proves K-ATT-4c.
#[test]
fn worker_keeps_its_calls_if_its_key_is_revoked_for_a_rotation() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _sidecar) = fixture.serve("app", &[]).await;
        let mut call = stream(&fixture, 2, &function).await;
        fixture
            .admin(&["key", "revoke", &function.worker_key_id, "--keep-calls"])
            .await;
        sim.advance(secs(120)).await;
        assert_open(&mut call).await;
    });
}
