//! Validates `[authority]`: the external service that checks credentials which this cluster did not issue.

use super::raw::Raw;
use super::{ConfigError, bad};
pub(super) use pontoon_auth::AuthoritySettings as Settings;
use pontoon_net::external::ExternalServer;
use std::time::Duration;

/// The endpoint and the credential file must both be set, or neither.
pub(super) fn check(raw: &Raw) -> Result<Option<Settings>, ConfigError> {
    let authority = &raw.authority;
    match (&authority.endpoint, &authority.credential_file) {
        (None, None) => Ok(None),
        (Some(url), Some(file)) => {
            let endpoint = ExternalServer::parse(url, raw.insecure).map_err(|why| {
                ConfigError(format!("authority.endpoint is {url:?}, which {why}"))
            })?;
            Ok(Some(Settings {
                endpoint,
                credential_file: file.clone(),
                timeout: Duration::from_millis(authority.timeout_ms),
                cache: Duration::from_millis(authority.cache_ms),
            }))
        }
        (Some(_), None) => bad(
            "authority.endpoint without authority.credential_file: set it to a file with this node's credential for \
             the authority",
        ),
        (None, Some(_)) => {
            bad("authority.credential_file without authority.endpoint: set both, or neither")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn o_cfg_1_an_authority_needs_an_endpoint_by_tls_and_a_credential() {
        let with = |lines: &str| load(|file| format!("{file}[authority]\n{lines}\n"));
        assert!(load(|file| file).unwrap().authority.is_none());
        let file = "credential_file = \"/c\"";
        for url in ["https://api.example", "http://127.0.0.1:1"] {
            let config = with(&format!("endpoint = \"{url}\"\n{file}")).unwrap();
            assert_eq!(config.authority.unwrap().timeout.as_secs(), 5);
        }
        for (lines, why) in [
            ("endpoint = \"https://api.example\"", "credential_file"),
            (file, "authority.endpoint"),
            (
                &*format!("endpoint = \"api.example:443\"\n{file}"),
                "https://",
            ),
            (
                &*format!("endpoint = \"http://api.example\"\n{file}"),
                "insecure",
            ),
        ] {
            let error = with(lines).unwrap_err();
            assert!(
                error.0.starts_with("authority.") && error.0.contains(why),
                "{error}"
            );
        }
    }
}
