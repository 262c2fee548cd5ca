//! Validates credentials, and identifies their callers. The proxy's `call/authenticate` chooses the method for each call.
//!
//! [`identity`] defines the authenticated caller, and validates the keys of the catalog. [`oidc`] validates the JWTs of
//! identity providers, [`nvcf`] the keys of NVIDIA Cloud Functions, and [`session_token`] the tokens that keys mint.
//! [`sign_in`] turns a browser link into a cookie.

mod identity;
mod key_uses;
mod nvcf;
mod oidc;
mod recent;
mod rejected;
mod session_token;
mod sign_in;
mod subject;

pub use identity::{
    Access, Basis, Caller, KeyValidation, SessionScope, key_owner, named_by, owner_id, user_name,
    validate_key,
};
pub use key_uses::KeyUses;
pub use nvcf::{Approval, Authority, Expiry, Settings as AuthoritySettings};
pub use oidc::{Claims, INSUFFICIENT_SCOPE, Signer, Tokens, public_keys, reach as reach_issuer};
pub use recent::{Hash, Recent};
pub use rejected::{EXPIRED_KEY, Holder, Rejected};
pub use session_token::{
    LIFETIME_DEFAULT, LIFETIME_MAX, LinkBase, NODE_KEY_HASH, SUBJECT_MAX, SessionToken,
    TokenSession, Unverified,
};
pub use sign_in::{explain as explain_sign_in, redirect as sign_in_redirect, token as link_token};
pub use subject::{ESCAPED, SUBJECT_RULE, is_unambiguous_subject};
