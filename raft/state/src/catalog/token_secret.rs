//! Stores and rotates the catalog's secret that signs session tokens. Exports don't contain it.

use super::{Catalog, Outcome};
use crate::format::ACCESS_FORMAT;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A key for HMAC-SHA-256. `Debug` does not print it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSecret(pub [u8; 32]);

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

impl Catalog {
    pub(super) fn set_token_secret(
        &mut self,
        index: u64,
        secret: TokenSecret,
        rotated_by: Option<&str>,
    ) -> Outcome {
        self.in_format(ACCESS_FORMAT, "session tokens need")?;
        let number = match self.token_secret() {
            Some((_, known)) if rotated_by.is_none() || known == secret => return Ok(()),
            Some((number, _)) => number + 1,
            None => 1,
        };
        if let Some(actor) = rotated_by {
            self.log(
                index,
                actor,
                "rotate the secret of session tokens".to_owned(),
            );
        }
        self.records.token_secret = Some((number, secret));
        Ok(())
    }

    /// The secret and its number, which rises with each rotation. `None` until the first token is minted.
    pub fn token_secret(&self) -> Option<(u64, TokenSecret)> {
        self.records.token_secret
    }
}
