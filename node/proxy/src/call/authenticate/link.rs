//! Authenticates a browser's request by a browser link (a URL with a session token) or its cookie (C-LNK). [`sign_in`] builds
//! the responses.

use super::credential::by_session_token;
use crate::auth::identity::Caller;
use crate::auth::oidc::Rejected;
use crate::auth::sign_in;
use crate::call::Call;
use crate::call::select::{browser, host};
use crate::session::SessionService;
use bytes::Bytes;
use http::{Response, StatusCode};
use pontoon_proto::cookies;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::FunctionId;

impl<'a, J: SessionService> Call<'a, J> {
    /// The function whose id is in the host.
    fn link_function(&self) -> Option<FunctionId> {
        host::label(self.parts, self.cx.function_domain.as_deref()?)?
            .parse()
            .ok()
    }

    /// The token in the URL, if the request opens a link.
    pub(crate) fn link_token(&self) -> Option<&'a str> {
        self.cx.function_domain.as_ref()?;
        let token = sign_in::token(&self.parts.uri)?;
        self.link_function().map(|_| token)
    }

    /// Sets the cookie, and redirects to the URL without the token.
    pub(crate) async fn open_link(
        &self,
        token: &str,
    ) -> Result<(Caller, Response<Bytes>), Rejected> {
        // Otherwise any page could silently replace the cookie with a token of its own.
        if browser::is_embedded(self.parts) {
            return Err(Rejected::invalid("a link was opened inside another page"));
        }
        let (caller, expires_unix) = self.verify_for_host(token).await?;
        Ok((
            caller,
            sign_in::redirect(&self.parts.uri, token, expires_unix)?,
        ))
    }

    /// Authenticates by the cookie of a link; `None` if the request has none.
    pub(crate) async fn by_cookie(&self) -> Option<Result<Caller, Rejected>> {
        let token = cookies::token(&self.parts.headers)?;
        Some(if browser::may_use_cookie(self.parts, self.origin.tls) {
            self.verify_for_host(token).await.map(|(caller, _)| caller)
        } else {
            Err(Rejected {
                fault: Fault::NoCredential,
                reason: Some("the cookie of a link came with a request of another origin"),
            })
        })
    }

    /// Verifies a session token for the host's function. Also returns its expiry.
    async fn verify_for_host(&self, token: &str) -> Result<(Caller, u64), Rejected> {
        let caller = by_session_token(self.cx, token).await?;
        let token = caller
            .session_token()
            .filter(|token| Some(token.function) == self.link_function());
        let expires_unix = token
            .ok_or(Rejected::invalid("the link is for another host"))?
            .expires_unix;
        Ok((caller, expires_unix))
    }

    /// Turns an error response into a page, if a browser navigates to a function's host without a valid credential.
    pub(crate) fn explain_to_browser(&self, response: &mut Response<Bytes>) {
        if response.status() == StatusCode::UNAUTHORIZED
            && browser::is_navigation(self.parts)
            && self.link_function().is_some()
        {
            sign_in::explain(response);
        }
    }
}
