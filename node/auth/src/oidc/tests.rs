//! Tests of token verification against an identity provider on loopback, with real keys.

use super::{Claims, PROVIDERS_MAX, Rejected, Signer, Tokens, public_keys};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_raft::catalog::command::{SigningKeys, Trust, TrustedParty};
use pontoon_testing::{Algorithm, FailureMode, Issuer, SigningKey};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// A provider with one key of each kind, and a verifier.
struct World {
    issuer: Issuer,
    keys: [Arc<SigningKey>; 3],
    tokens: Tokens,
}

impl World {
    fn new() -> Self {
        let keys = [
            SigningKey::new("rsa", Algorithm::Rs256),
            SigningKey::new("ec", Algorithm::Es256),
            SigningKey::new("ed", Algorithm::EdDsa),
        ];
        Self {
            issuer: Issuer::start(keys.to_vec()),
            keys,
            tokens: Tokens::new(false),
        }
    }

    async fn subject(&self, token: &str) -> Result<String, Fault> {
        let claims = Claims::read(token).ok_or(Fault::InvalidCredential)?;
        let invalid = |_| Fault::InvalidCredential;
        let signer = Signer {
            issuer: &self.issuer.url,
            audience: claims.audiences().map_err(invalid)?[0],
            keys: &SigningKeys::Discovery,
        };
        let verified = self.tokens.verify(signer, token).await;
        verified.map_err(|rejected| rejected.fault)?;
        claims.subject().map(str::to_owned).map_err(invalid)
    }

    /// How often its keys were fetched.
    fn fetched(&self) -> usize {
        let asked = self.issuer.asked();
        asked.iter().filter(|path| *path == "/id/keys").count()
    }
}

#[tokio::test]
async fn tokens_of_each_algorithm_are_verified_with_one_fetch() {
    let world = World::new();
    let claims = world.issuer.claims("alice", "calls");
    for key in &world.keys {
        let token = key.sign(&claims);
        for _ in 0..2 {
            assert_eq!(world.subject(&token).await.as_deref(), Ok("alice"));
        }
    }
    assert_eq!(world.fetched(), 1);
    let read = Claims::read(&world.keys[0].sign(&claims));
    assert_eq!(read.unwrap().issuer(), world.issuer.url);
    for other in ["nvapi-x", "a.b.c", "", "..", "e30.e30.e30"] {
        assert!(Claims::read(other).is_none(), "{other}");
    }
}

#[tokio::test]
async fn c_err_2_invalid_tokens_are_rejected() {
    let world = World::new();
    let [rsa, ec, _] = &world.keys;
    let good = world.issuer.claims("alice", "calls");
    let now = clock::unix_seconds();
    let changed = |name: &str, value: Value| {
        let mut claims = good.clone();
        claims[name] = value;
        claims
    };
    let stranger = SigningKey::new("ec", Algorithm::Es256);
    let mut wrong = vec![
        stranger.sign(&good),
        ec.sign(&changed("exp", json!(now - 31))),
        ec.sign(&changed("exp", json!("tomorrow"))),
        ec.sign(&changed("nbf", json!(now + 40))),
        ec.sign(&changed("iss", json!("https://other.example"))),
        ec.sign(&changed("sub", json!(""))),
        ec.sign(&changed("sub", json!("a\r\nb"))),
        ec.sign(&changed("sub", json!("x".repeat(257)))),
        ec.sign(&changed("aud", json!(vec!["a"; 17]))),
    ];
    for name in ["exp", "iss", "aud", "sub"] {
        wrong.push(ec.sign(&changed(name, Value::Null)));
    }
    // The header's algorithm doesn't match the key or the signature.
    for header in [
        json!({"alg": "none"}),
        json!({"alg": "none", "kid": "ec"}),
        json!({"alg": "HS256", "kid": "rsa"}),
        json!({"alg": "RS256", "kid": "ec"}),
        json!({"alg": "ES256", "kid": "rsa"}),
        json!({"alg": "PS256", "kid": "rsa"}),
        json!({"alg": "RS256", "kid": "rsa", "crit": ["exp"]}),
    ] {
        wrong.push(rsa.sign_as(&header, &good));
    }
    let signed = ec.sign(&good);
    let (content, _) = signed.rsplit_once('.').unwrap();
    wrong.extend([
        format!("{content}."),
        format!("{signed}x"),
        content.to_owned(),
    ]);
    for token in wrong {
        // None of these tokens needs a new key, so none waits for the next fetch.
        let refused = world.subject(&token).await;
        assert_eq!(refused, Err(Fault::InvalidCredential), "{token}");
    }
    // Clocks may differ a little.
    for claims in [
        changed("exp", json!(now - 10)),
        changed("nbf", json!(now + 10)),
        changed("aud", json!(["x", "calls"])),
    ] {
        assert_eq!(
            world.subject(&ec.sign(&claims)).await.as_deref(),
            Ok("alice")
        );
    }
}

#[tokio::test]
async fn hmac_with_the_public_key_is_rejected() {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    let world = World::new();
    let public = world.keys[0].public();
    let secret = URL_SAFE_NO_PAD
        .decode(public["n"].as_str().unwrap())
        .unwrap();
    let header = json!({"alg": "HS256", "kid": "rsa"}).to_string();
    let claims = world.issuer.claims("mallory", "calls").to_string();
    let message = [header, claims]
        .map(|part| URL_SAFE_NO_PAD.encode(part))
        .join(".");
    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &secret);
    let tag = aws_lc_rs::hmac::sign(&key, message.as_bytes());
    let token = format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag));
    assert_eq!(world.subject(&token).await, Err(Fault::InvalidCredential));
}

#[tokio::test]
async fn unknown_key_triggers_a_fetch_that_drops_withdrawn_keys() {
    let world = World::new();
    let [_, old, _] = &world.keys;
    let claims = world.issuer.claims("alice", "calls");
    let first = old.sign(&claims);
    assert_eq!(world.subject(&first).await.as_deref(), Ok("alice"));
    let new = SigningKey::new("new", Algorithm::EdDsa);
    world.issuer.publish(vec![new.clone()]);
    // Concurrent callers share one fetch.
    let second = new.sign(&claims);
    let (one, other) = tokio::join!(world.subject(&second), world.subject(&second));
    assert_eq!(
        (one.as_deref(), other.as_deref()),
        (Ok("alice"), Ok("alice"))
    );
    assert_eq!(world.fetched(), 2);
    idle_for_minutes(1).await;
    assert_eq!(world.subject(&first).await, Err(Fault::InvalidCredential));
}

#[tokio::test]
async fn c_err_19_a_provider_that_is_down_stops_only_tokens_whose_key_is_not_known() {
    let world = World::new();
    let claims = world.issuer.claims("alice", "calls");
    world.issuer.set(FailureMode::Down);
    let [known, ..] = &world.keys;
    assert_eq!(
        world.subject(&known.sign(&claims)).await,
        Err(Fault::Unchecked)
    );

    let world = World::new();
    let claims = world.issuer.claims("alice", "calls");
    let [known, ..] = &world.keys;
    assert_eq!(
        world.subject(&known.sign(&claims)).await.as_deref(),
        Ok("alice")
    );
    world.issuer.set(FailureMode::Silent);
    let later = world.issuer.claims("bob", "calls");
    assert_eq!(
        world.subject(&known.sign(&later)).await.as_deref(),
        Ok("bob")
    );
    let unknown = SigningKey::new("new", Algorithm::EdDsa).sign(&claims);
    // The provider never responds, so no I/O races with the timeouts.
    tokio::time::pause();
    assert_eq!(world.subject(&unknown).await, Err(Fault::Unchecked));
}

/// Advances the clock. It is paused only meanwhile, because timeouts would expire during real I/O.
async fn idle_for_minutes(minutes: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60 * minutes)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn c_key_3_a_withdrawn_key_is_rejected_by_the_first_call_after_idle_time() {
    for is_cached in [true, false] {
        let world = World::new();
        let [_, withdrawn, kept] = &world.keys;
        let token = |subject| withdrawn.sign(&world.issuer.claims(subject, "calls"));
        let first = token("alice");
        assert_eq!(world.subject(&first).await.as_deref(), Ok("alice"));
        world.issuer.publish(vec![kept.clone()]);
        idle_for_minutes(11).await;
        let next = if is_cached { first } else { token("bob") };
        assert_eq!(world.subject(&next).await, Err(Fault::InvalidCredential));
    }
}

#[tokio::test]
async fn c_key_3_an_empty_jwk_set_withdraws_all_keys() {
    let world = World::new();
    let token = world.keys[1].sign(&world.issuer.claims("alice", "calls"));
    assert_eq!(world.subject(&token).await.as_deref(), Ok("alice"));
    world.issuer.publish(Vec::new());
    idle_for_minutes(11).await;
    assert_eq!(world.subject(&token).await, Err(Fault::InvalidCredential));
}

#[tokio::test]
async fn c_key_3_known_keys_still_verify_after_idle_time_if_the_provider_is_down() {
    let world = World::new();
    let token = world.keys[1].sign(&world.issuer.claims("alice", "calls"));
    assert_eq!(world.subject(&token).await.as_deref(), Ok("alice"));
    world.issuer.set(FailureMode::Down);
    idle_for_minutes(11).await;
    assert_eq!(world.subject(&token).await.as_deref(), Ok("alice"));
}

/// Members of a JWK Set that can't verify a token.
fn unusable_keys() -> Vec<Value> {
    vec![
        json!(null),
        json!("text"),
        json!({"kid": "no-type"}),
        json!({"kty": "RSA", "kid": "no-modulus", "e": "AQAB"}),
        json!({"kty": "RSA", "kid": "not-base64", "n": "!!", "e": "AQAB"}),
        json!({"kty": "EC", "kid": "curve", "crv": "secp256k1", "x": "AA", "y": "AA"}),
        json!({"kty": "AKP", "kid": 7, "alg": "ML-DSA-44", "pub": "AA"}),
    ]
}

#[tokio::test]
async fn unusable_keys_do_not_spoil_a_jwk_set() {
    let world = World::new();
    let good = &world.keys[1];
    let keys = [unusable_keys(), vec![good.public()]].concat();
    world.issuer.publish_json(keys);
    let token = good.sign(&world.issuer.claims("alice", "calls"));
    assert_eq!(world.subject(&token).await.as_deref(), Ok("alice"));
}

#[test]
fn c_key_6_a_key_file_is_reduced_to_usable_public_keys() {
    let good = SigningKey::new("ec", Algorithm::Es256).public();
    let with = |name: &str, value: Value| {
        let mut key = good.clone();
        key[name] = value;
        key
    };
    let reduce = |keys: Vec<Value>| public_keys(&json!({"keys": keys}).to_string());
    let stored = reduce([unusable_keys(), vec![with("x5c", json!(["AAAA"]))]].concat());
    assert_eq!(stored, Ok(json!({"keys": [good]}).to_string()));

    let secret = json!({"kty": "oct", "k": "c2VjcmV0"});
    for (keys, why) in [
        (vec![with("d", json!("c2VjcmV0"))], "private or secret"),
        (vec![good.clone(), secret], "private or secret"),
        (vec![with("use", json!("enc"))], "no signing key"),
        (unusable_keys(), "no signing key"),
        (vec![], "no signing key"),
    ] {
        let error = reduce(keys).unwrap_err();
        assert!(
            error.contains(why) && !error.contains("c2VjcmV0"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn logout_tokens_are_rejected_however_they_are_marked() {
    let world = World::new();
    let mut claims = world.issuer.claims("alice", "calls");
    for (kind, expected) in [
        ("logout+jwt", Err(Fault::InvalidCredential)),
        ("application/Logout+JWT", Err(Fault::InvalidCredential)),
        ("at+jwt", Ok("alice".to_owned())),
    ] {
        let header = json!({"alg": "ES256", "kid": "ec", "typ": kind});
        let token = world.keys[1].sign_as(&header, &claims);
        assert_eq!(world.subject(&token).await, expected, "{kind}");
    }
    claims["events"] = json!({"http://schemas.openid.net/event/backchannel-logout": {}});
    let claims = Claims::read(&world.keys[1].sign(&claims)).unwrap();
    assert!(claims.satisfy(&open_trust()).is_err());
}

/// The claims of a token with an issuer, a subject and these further claims.
fn claims_with(mut more: Value) -> Claims {
    more["iss"] = json!("https://id");
    more["sub"] = json!("alice");
    Claims::read(&SigningKey::new("ed", Algorithm::EdDsa).sign(&more)).unwrap()
}

#[test]
fn client_id_is_the_audience_only_if_aud_is_absent() {
    for (claims, expected) in [
        (json!({"client_id": "app"}), Some(vec!["app"])),
        (json!({"client_id": "app", "aud": "api"}), Some(vec!["api"])),
        (json!({"client_id": "app", "aud": []}), Some(vec![])),
        (json!({"client_id": "app", "aud": null}), None),
        (json!({"client_id": "app", "aud": ["api", 1]}), None),
        (json!({"client_id": ["app"]}), None),
        (json!({}), None),
    ] {
        let read = claims_with(claims.clone());
        assert_eq!(read.audiences().ok(), expected, "{claims}");
    }
}

#[test]
fn c_key_6_a_required_claim_matches_whole_values_list_items_and_scopes() {
    let claims = claims_with(json!({
        "hd": "acme.com", "name": "Ada Lovelace", "groups": ["dev", "ops"], "scope": "read invoke", "scp": "a b",
        "verified": true, "owner_id": 42, "nested": {"team": "dev"}, "empty": null,
    }));
    for (name, value, expected) in [
        ("hd", "acme.com", true),
        ("hd", "acme", false),
        ("hd", "ACME.com", false),
        ("hd", "*", false),
        ("name", "Ada", false),
        ("groups", "ops", true),
        ("groups", "op", false),
        ("scope", "invoke", true),
        ("scope", "invoke read", true),
        ("scope", "invoke write", false),
        ("scope", "voke", false),
        ("scope", " ", false),
        ("scp", "b", true),
        ("verified", "true", true),
        ("verified", "false", false),
        ("owner_id", "42", true),
        ("owner_id", "4", false),
        ("nested", "dev", false),
        ("empty", "null", false),
        ("absent", "x", false),
    ] {
        let restrictions = Trust {
            claims: vec![(name.to_owned(), value.to_owned())],
            ..open_trust()
        };
        let satisfied = claims.satisfy(&restrictions).is_ok();
        assert_eq!(satisfied, expected, "{name}={value}");
    }
}

/// Proves C-KEY-6b.
#[tokio::test]
async fn c_key_6_a_cached_token_is_valid_only_for_the_keys_that_verified_it() {
    let world = World::new();
    let stored =
        |key: &SigningKey| SigningKeys::Jwks(json!({"keys": [key.public()]}).to_string().into());
    // Both have the id of a key that the issuer publishes.
    let [own, other] = [(); 2].map(|()| SigningKey::new("ec", Algorithm::Es256));
    let token = own.sign(&world.issuer.claims("alice", "own"));
    let wrong = Err(Rejected::invalid("wrong signature"));
    for (audience, keys, expected) in [
        ("own", stored(&own), Ok(())),
        ("other", stored(&other), wrong.clone()),
        ("public", SigningKeys::Discovery, wrong.clone()),
        ("own", stored(&own), Ok(())),
        // The operator has replaced the trust's keys.
        ("own", stored(&other), wrong),
    ] {
        let signer = Signer {
            issuer: &world.issuer.url,
            audience,
            keys: &keys,
        };
        let verified = world.tokens.verify(signer, &token).await;
        assert_eq!(verified, expected, "{audience}");
    }
}

#[test]
fn providers_of_removed_trusts_are_limited() {
    let tokens = Tokens::new(false);
    for number in 0..=PROVIDERS_MAX {
        tokens.provider(Signer {
            issuer: &format!("https://{number}.example.com"),
            audience: "pontoon",
            keys: &SigningKeys::Discovery,
        });
    }
    assert_eq!(tokens.providers.lock().len(), 1);
}

fn open_trust() -> Trust {
    Trust::of((
        TrustedParty::Account(String::new()),
        pontoon_proto::id::TenantId::from_random([1; 16]),
    ))
}
