//! Reads the token with which this node authenticates to the API of NVIDIA Cloud Functions (the *authority*), and determines
//! when it expires.

use jsonwebtoken::dangerous;
use pontoon_net::text;
use serde::Deserialize;
use std::path::Path;

/// The assumed lifetime of a token without an issue time, in seconds: the default of NVIDIA Cloud Functions.
const USUAL_LIFETIME: u64 = 12 * 3_600;

/// The token, as read from its file.
pub(super) struct OwnToken(pub(super) String);

/// The state of a token that needs attention. Times are seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The token is in the last tenth of its lifetime, and expires at this time.
    Soon(u64),
    /// The token expired at this time.
    Past(u64),
}

#[derive(Deserialize)]
struct Secrets {
    #[serde(rename = "nvcfApiToken")]
    token: String,
}

#[derive(Deserialize)]
struct Times {
    exp: f64,
    iat: Option<f64>,
    nbf: Option<f64>,
}

impl OwnToken {
    /// Reads a file with the bare token, or the `secrets.json` of NVIDIA Cloud Functions. Blocks.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let shown = path.display();
        let content = text::read(path).map_err(|error| format!("cannot read {shown}: {error}"))?;
        Self::parse(&content).ok_or_else(|| {
            format!("{shown} must contain a token, or JSON with one in nvcfApiToken")
        })
    }

    fn parse(content: &str) -> Option<Self> {
        let token = match text::secret(content) {
            json if json.starts_with('{') => serde_json::from_str::<Secrets>(json)
                .ok()?
                .token
                .trim()
                .to_owned(),
            token => token.to_owned(),
        };
        (!token.is_empty()).then_some(Self(token))
    }

    /// `None` if the token is not close to expiry, or is not a JWT with `exp`. The signature is not checked; the authority
    /// does that.
    pub(super) fn expiry(&self, unix_now: u64) -> Option<Expiry> {
        let Times { exp, iat, nbf } = dangerous::insecure_decode_claims(&self.0).ok()?;
        let expires = exp as u64;
        let lifetime = iat.or(nbf).map_or(USUAL_LIFETIME, |issued| {
            expires.saturating_sub(issued as u64)
        });
        match expires.saturating_sub(unix_now) {
            0 => Some(Expiry::Past(expires)),
            left => (left <= lifetime / 10).then_some(Expiry::Soon(expires)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    fn token(claims: &str) -> OwnToken {
        let parts = [r#"{"alg":"ES256"}"#, claims, "signature"];
        OwnToken(parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join("."))
    }

    #[test]
    fn a_token_expires_soon_in_the_last_tenth_of_its_lifetime() {
        let dated = token(r#"{"iat":1000,"exp":2000}"#);
        assert_eq!(dated.expiry(1_899), None);
        assert_eq!(dated.expiry(1_900), Some(Expiry::Soon(2_000)));
        assert_eq!(dated.expiry(2_000), Some(Expiry::Past(2_000)));
        let undated = token(r#"{"exp":100000}"#);
        assert_eq!(undated.expiry(100_000 - 4_321), None);
        assert_eq!(undated.expiry(100_000 - 4_320), Some(Expiry::Soon(100_000)));
        assert_eq!(OwnToken("opaque".into()).expiry(0), None);
    }

    #[test]
    fn the_file_has_a_bare_token_or_secrets_json() {
        let parsed = |content| OwnToken::parse(content).map(|token| token.0);
        assert_eq!(parsed("abc\r\n").as_deref(), Some("abc"));
        assert_eq!(
            parsed(r#" {"other": 1, "nvcfApiToken": " abc "}"#).as_deref(),
            Some("abc")
        );
        for unusable in ["", r#"{"other": "secret"}"#, r#"{"nvcfApiToken": "#] {
            assert_eq!(parsed(unusable), None);
        }
    }
}
