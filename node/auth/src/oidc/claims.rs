//! Parses the claims of a JWT before its signature is verified. Its issuer and audiences select the *trusts*, the tenants'
//! configured identity providers, whose keys may verify it.

use jsonwebtoken::dangerous;
use pontoon_raft::catalog::command::Trust;
use pontoon_raft::catalog::is_scope_claim;
use serde_json::{Map, Value};

/// Maximum number of audiences. Each costs a lookup in the catalog, and may cost a signature check.
const AUDIENCES_MAX: usize = 16;

/// Maximum length of a subject, in bytes. It becomes a header.
const SUBJECT_MAX: usize = 256;

/// The event that marks a logout token (OpenID Connect Back-Channel Logout 2.4). Not all providers set its `typ`.
const LOGOUT_EVENT: &str = "http://schemas.openid.net/event/backchannel-logout";

/// Maximum length of a token, in bytes. Its parsed claims may take 70 times as much.
const TOKEN_MAX: usize = 128 << 10;

/// The reason for a token that lacks nothing but a scope.
pub const INSUFFICIENT_SCOPE: &str = "the token lacks a scope that the trust requires: sign in again with the scopes in www-authenticate";

/// The claims of a token. Nothing in them is verified.
///
/// Any client can send them, and calls keep them while they wait for the catalog or for keys. So only those that select a trust
/// stay parsed.
#[derive(Debug, PartialEq, Eq)]
pub struct Claims {
    /// Without its signature, so that it is no credential.
    token: Box<str>,
    issuer: String,
    audiences: Result<Vec<String>, &'static str>,
    subject: Result<String, &'static str>,
    is_logout: bool,
}

impl Claims {
    /// Reads the claims of a text that looks like a JWT with an issuer.
    pub fn read(token: &str) -> Option<Self> {
        let all = Parsed::of(token)?;
        let events = all.0.get("events");
        Some(Self {
            token: token[..=token.rfind('.')?].into(),
            issuer: all.text("iss")?.to_owned(),
            audiences: all
                .audiences()
                .map(|all| all.into_iter().map(str::to_owned).collect()),
            subject: all.subject().map(str::to_owned),
            is_logout: events.is_some_and(|events| events.get(LOGOUT_EVENT).is_some()),
        })
    }

    /// The token without its signature, which [`Self::read`] accepts.
    pub fn unsigned(&self) -> &str {
        &self.token
    }

    /// The `iss` claim.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// The `aud` claim, or `client_id` if there is none, as in access tokens of Amazon Cognito.
    pub fn audiences(&self) -> Result<Vec<&str>, &'static str> {
        let audiences = self.audiences.as_ref().map_err(|error| *error)?;
        Ok(audiences.iter().map(String::as_str).collect())
    }

    /// The `sub` claim.
    pub fn subject(&self) -> Result<&str, &'static str> {
        self.subject.as_deref().map_err(|error| *error)
    }

    /// Checks the subject and claim restrictions of a trust. The error is the reason for the log.
    pub fn satisfy(&self, trust: &Trust) -> Result<(), &'static str> {
        if self.is_logout {
            return Err("it is a logout token");
        }
        if !trust.allows_subject(self.subject()?) {
            return Err("sub matches no subject of the trust");
        }
        if trust.claims.is_empty() {
            return Ok(());
        }
        let all = Parsed::of(&self.token).unwrap_or_default();
        let mut missing = trust
            .claims
            .iter()
            .filter(|(name, value)| !all.has(name, value))
            .peekable();
        if missing.peek().is_none() {
            Ok(())
        } else if missing.all(|(name, _)| is_scope_claim(name)) {
            Err(INSUFFICIENT_SCOPE)
        } else {
            Err("a claim that the trust requires is missing or has another value")
        }
    }
}

/// All claims of a token.
#[derive(Default)]
struct Parsed(Map<String, Value>);

impl Parsed {
    fn of(token: &str) -> Option<Self> {
        let token = Some(token).filter(|token| token.len() <= TOKEN_MAX)?;
        dangerous::insecure_decode_claims(token).ok().map(Self)
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }

    fn audiences(&self) -> Result<Vec<&str>, &'static str> {
        let audiences = match self.0.get("aud") {
            None => self.text("client_id").map(|client| vec![client]),
            Some(Value::String(one)) => Some(vec![one.as_str()]),
            Some(Value::Array(all)) if all.len() <= AUDIENCES_MAX => {
                all.iter().map(Value::as_str).collect()
            }
            Some(_) => return Err("aud is malformed, or has more than 16 audiences"),
        };
        audiences.ok_or("the token has no audience: it needs aud or client_id")
    }

    fn subject(&self) -> Result<&str, &'static str> {
        let subject = self.text("sub").filter(|subject| {
            (1..=SUBJECT_MAX).contains(&subject.len()) && !subject.chars().any(char::is_control)
        });
        subject.ok_or("sub is missing, empty, longer than 256 bytes or not printable")
    }

    /// Whether a claim is this value or a list that contains it. Scopes are separated by spaces, in both.
    fn has(&self, name: &str, wanted: &str) -> bool {
        let values = match self.0.get(name) {
            Some(Value::Array(values)) => &values[..],
            value => value.map_or(&[][..], std::slice::from_ref),
        };
        if is_scope_claim(name) {
            let granted = values
                .iter()
                .filter_map(Value::as_str)
                .flat_map(|text| text.split(' '));
            let mut scopes = wanted.split_whitespace().peekable();
            return scopes.peek().is_some()
                && scopes.all(|scope| granted.clone().any(|one| one == scope));
        }
        values.iter().any(|value| match value {
            Value::String(text) => text == wanted,
            Value::Bool(value) => wanted.parse() == Ok(*value),
            Value::Number(number) => number.to_string() == wanted,
            _ => false,
        })
    }
}
