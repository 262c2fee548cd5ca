//! Tests of the issuers and accounts that tenants trust.

use super::rules::{World, refused};
use crate::catalog::command::*;
use crate::format::SETTINGS_FORMAT;
use pontoon_proto::id::TenantId;
use uuid::Uuid;

const ONE: TenantId = TenantId(Uuid::from_u128(1));

pub(super) fn trust(tenant: u128, party: TrustedParty, trusted: bool) -> Command {
    Command::SetTrust {
        party,
        tenant: TenantId(Uuid::from_u128(tenant)),
        trusted,
        actor: "ada".to_owned(),
    }
}

fn issuer(issuer: &str, audience: &str) -> TrustedParty {
    TrustedParty::Issuer {
        issuer: issuer.to_owned(),
        audience: audience.to_owned(),
    }
}

#[test]
fn each_trusted_party_maps_to_one_tenant() {
    let mut world = World::with_two_tenants();
    let calls = issuer("https://id", "calls");
    let other = issuer("https://id", "other");
    let account = TrustedParty::Account("nca-1".to_owned());
    assert!(refused(world.say(trust(1, calls.clone(), true))).contains("format"));
    let format = SETTINGS_FORMAT;
    assert_eq!(world.say(Command::RaiseFormat { format }), Reply::Done);
    for (tenant, party) in [(1, &calls), (2, &other), (1, &account)] {
        for _ in 0..2 {
            assert_eq!(world.say(trust(tenant, party.clone(), true)), Reply::Done);
        }
    }
    assert_eq!(world.state.tenant_trusting(&calls), Some(ONE));
    assert_eq!(world.state.tenant_trusting(&account), Some(ONE));
    assert_eq!(world.state.tenant_trusting(&issuer("https://id", "")), None);
    assert!(world.state.trusts_issuer("https://id"));
    for near in ["https://i", "https://id/", "", "nca-1"] {
        assert!(!world.state.trusts_issuer(near), "{near}");
    }

    // One tenant can neither take over nor remove another tenant's trust.
    assert!(matches!(
        world.say(trust(2, calls.clone(), true)),
        Reply::Conflict(_)
    ));
    assert!(matches!(
        world.say(trust(2, calls.clone(), false)),
        Reply::Invalid(_)
    ));
    assert!(matches!(
        world.say(trust(9, calls.clone(), true)),
        Reply::NotFound(_)
    ));
    let long = "x".repeat(257);
    for wrong in [
        issuer("", "a"),
        issuer("a", ""),
        issuer("a", "b\n"),
        issuer(&long, "a"),
    ] {
        assert!(matches!(
            world.say(trust(1, wrong, true)),
            Reply::Invalid(_)
        ));
    }
    let audited = world.audited();
    for _ in 0..2 {
        assert_eq!(world.say(trust(1, calls.clone(), false)), Reply::Done);
    }
    assert_eq!(world.said_since(audited).len(), 1);
    assert_eq!(world.state.tenant_trusting(&calls), None);
    assert!(world.state.trusts_issuer("https://id"));
}
