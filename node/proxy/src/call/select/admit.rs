//! Checks that a caller may call a function, and computes the call's terms: its eligible versions, timeouts and pinning.
//!
//! Pure: the result depends only on the catalog, the caller and the request headers.

use super::interface::Interfaces;
use pontoon_auth::Caller;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Head;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Function, Pin, RegionPolicy, Version, VersionState};
use std::sync::Arc;
use std::time::Duration;

/// The versions and settings that apply to a call.
#[derive(Clone, Debug)]
pub(crate) struct CallSettings {
    /// The function called.
    pub function: Arc<Function>,
    /// The versions that the call may run on: the requested one, or else all active ones. Never empty. They are
    /// inactive if the call belongs to a session there, or if there are no others.
    pub versions: Arc<[Arc<Version>]>,
    /// The reconnect window that the client asked for, capped.
    pub window: Option<Duration>,
    /// The longest wait for a worker: the smaller of `grpc-timeout` and the version's `wait`.
    pub wait: Duration,
    /// The version's `queue`, regardless of `grpc-timeout`.
    pub queue: Duration,
    /// The call's `grpc-timeout`.
    pub timeout: Option<Duration>,
    /// Whether calls without an id stay with their connection's session.
    pub pins: bool,
    /// Whether the caller's tenant has limits for its users.
    pub has_user_limits: bool,
    /// The interfaces of `versions`.
    pub interfaces: Interfaces,
    /// The terms for the sessions of the function's inactive versions, one for each of their interfaces.
    pub inactive: Option<Arc<Vec<CallSettings>>>,
}

impl CallSettings {
    /// The same terms for another call.
    pub(crate) fn for_call(&self, head: &Head<'_>) -> Self {
        Self {
            interfaces: self.interfaces.clone(),
            has_user_limits: self.has_user_limits,
            inactive: self.inactive.clone(),
            ..terms(self.function.clone(), self.versions.clone(), head)
        }
    }

    /// Whether new sessions and stateless calls may run on these terms.
    pub(crate) fn is_active(&self) -> bool {
        self.versions
            .iter()
            .all(|one| one.state == VersionState::Active)
    }

    /// Whether a version's server key replaces a client's `authorization`, in which OpenAI's clients must send a placeholder.
    pub(crate) fn prefers_server_key(&self, version: VersionId) -> bool {
        self.interfaces.is_openai(version)
            && !self.forwards_credentials(self.function.tenant, version)
    }

    /// Whether the caller may use only certain methods and paths on a version.
    pub(crate) fn limits_routes(&self, caller: &Caller, version: VersionId) -> bool {
        !caller.rules().is_empty()
            || !caller.manages(self.function.tenant) && self.interfaces.is_openai(version)
    }

    /// Whether a version receives its callers' credentials. A guest's key is never forwarded to another tenant's worker.
    pub(crate) fn forwards_credentials(&self, caller: TenantId, version: VersionId) -> bool {
        let policy = self.versions.iter().find(|known| known.id == version);
        self.function.tenant == caller && policy.is_some_and(|known| known.forward_credentials)
    }
}

/// Computes the terms from this replica of the catalog. The replica may lag, so `FunctionNotFound` must be confirmed by a
/// linearizable read before it is reported. A call that was routed `by_model` runs only on versions with `--api openai`.
///
/// # Errors
///
/// `NotAuthorized` if the key's scope does not cover the function. `FunctionNotFound` if the function or version is unknown
/// or inactive, or if the caller's tenant is neither its owner nor a guest.
pub(crate) fn admit(
    catalog: &Catalog,
    caller: &Caller,
    function: FunctionId,
    version: Option<VersionId>,
    by_model: bool,
    head: &Head<'_>,
) -> Result<CallSettings, Fault> {
    let terms = admit_to_sessions(catalog, caller, function, version, by_model, head)?;
    Some(terms)
        .filter(CallSettings::is_active)
        .ok_or(Fault::FunctionNotFound)
}

/// As [`admit`], for a call that may belong to an existing session. Without an active version, the terms are those of inactive ones.
pub(crate) fn admit_to_sessions(
    catalog: &Catalog,
    caller: &Caller,
    function: FunctionId,
    version: Option<VersionId>,
    by_model: bool,
    head: &Head<'_>,
) -> Result<CallSettings, Fault> {
    if !caller.may_invoke(function) {
        return Err(Fault::NotAuthorized);
    }
    let known = catalog
        .function(function)
        .filter(|_| catalog.may_call(caller.tenant, function))
        .ok_or(Fault::FunctionNotFound)?;
    let serves = |one: &&Arc<Version>| {
        version.is_none_or(|id| one.id == id)
            && caller.may_run(one.id)
            // The opens of strangers would preempt the sessions of users.
            && (!caller.is_stranger() || catalog.stateless(one.id))
            && (!by_model || catalog.is_openai(one.id))
    };
    let mut active = Vec::new();
    let mut inactive: Vec<Vec<Arc<Version>>> = Vec::new();
    for one in catalog.versions_of(function).filter(serves).cloned() {
        let is_alike = |others: &&mut Vec<Arc<Version>>| others[0].interface == one.interface;
        if one.state == VersionState::Active {
            active.push(one);
        } else if !one.is_stateless() {
            match inactive.iter_mut().find(is_alike) {
                Some(others) => others.push(one),
                None => inactive.push(vec![one]),
            }
        }
    }
    let of_versions = |versions: Vec<Arc<Version>>| CallSettings {
        interfaces: Interfaces::of(&versions),
        has_user_limits: catalog.user_limits(caller.tenant).is_some(),
        ..terms(known.clone(), versions.into(), head)
    };
    let inactive = Vec::from_iter(inactive.into_iter().map(of_versions));
    let terms = if active.is_empty() {
        inactive.first().ok_or(Fault::FunctionNotFound)?.clone()
    } else {
        of_versions(active)
    };
    Ok(CallSettings {
        inactive: (!inactive.is_empty()).then(|| Arc::new(inactive)),
        ..terms
    })
}

/// Whether a function has an active version with `--api openai`.
pub(crate) fn serves_openai(catalog: &Catalog, function: FunctionId) -> bool {
    catalog
        .versions_of(function)
        .any(|one| one.state == VersionState::Active && catalog.is_openai(one.id))
}

/// Whether sessions of all these versions live in one and the same region.
pub(crate) fn live_in_one_region(catalog: &Catalog, versions: &[Arc<Version>]) -> bool {
    if catalog.regions().nth(1).is_none() {
        return true;
    }
    let mut regions = versions
        .iter()
        .map(|version| match catalog.region_policy(version.id) {
            RegionPolicy::Only(regions) if regions.len() == 1 => regions.first(),
            _ => None,
        });
    let first = regions.next().flatten();
    first.is_some() && regions.all(|region| region == first)
}

/// Whether any of these versions has private sessions.
pub(crate) fn any_private(versions: &[Arc<Version>]) -> bool {
    versions.iter().any(|version| version.private)
}

/// Computes the terms from the largest limits of these versions. The version is not chosen yet, and the directory enforces
/// each version's own limits.
pub(crate) fn terms(
    function: Arc<Function>,
    versions: Arc<[Arc<Version>]>,
    head: &Head<'_>,
) -> CallSettings {
    let most = |limit: fn(&Version) -> u64| {
        Duration::from_millis(versions.iter().map(|v| limit(v)).max().unwrap_or(0))
    };
    let wait = extended(most(|version| version.wait_ms), head);
    let queue = extended(
        most(|version| version.queue_ms.unwrap_or(version.wait_ms)),
        head,
    );
    let wait = head.timeout.map_or(wait, |timeout| timeout.min(wait));
    let window_max = most(|version| version.window_max_ms);
    CallSettings {
        function,
        window: head.window.map(|asked| asked.min(window_max)),
        wait,
        queue,
        timeout: head.timeout,
        pins: versions.iter().any(|version| version.pin != Pin::Never),
        versions,
        interfaces: Interfaces::default(),
        has_user_limits: false,
        inactive: None,
    }
}

/// A version's `wait` or `queue`, with `nvcf-poll-seconds` (C-QUE-5). An operator who has set less than NVCF's 30 s wants calls to
/// fail quickly, so that is kept.
fn extended(time: Duration, head: &Head<'_>) -> Duration {
    const NVCF_WAIT: Duration = Duration::from_secs(30);
    match head.poll_seconds {
        Ok(seconds) if time >= NVCF_WAIT => time.max(Duration::from_secs(seconds.into())),
        _ => time,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderMap;
    use pontoon_proto::id::TenantId;

    fn version(wait_ms: u64, window_max_ms: u64, pin: Pin) -> Arc<Version> {
        Arc::new(Version {
            wait_ms,
            window_max_ms,
            pin,
            ..Version::new(
                VersionId::from_random([1; 16]),
                FunctionId::from_random([2; 16]),
                String::new(),
            )
        })
    }

    fn of(headers: &[(&'static str, &str)], versions: Vec<Arc<Version>>) -> CallSettings {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, value.parse().unwrap());
        }
        terms(
            Arc::new(Function {
                id: FunctionId::from_random([2; 16]),
                tenant: TenantId::from_random([3; 16]),
                name: "echo".into(),
                actor: String::new(),
            }),
            versions.into(),
            &Head::read(&map),
        )
    }

    #[test]
    fn c_err_7_the_wait_is_the_smaller_of_the_deadline_and_the_versions() {
        let one = || vec![version(30_000, 60_000, Pin::Connection)];
        assert_eq!(of(&[], one()).wait, Duration::from_secs(30));
        assert_eq!(
            of(&[("grpc-timeout", "2S")], one()).wait,
            Duration::from_secs(2)
        );
        assert_eq!(
            of(&[("grpc-timeout", "9H")], one()).wait,
            Duration::from_secs(30)
        );
        assert_eq!(
            of(&[("grpc-timeout", "soon")], one()).wait,
            Duration::from_secs(30)
        );
    }

    #[test]
    fn a_window_is_capped_by_the_version() {
        let one = || vec![version(30_000, 60_000, Pin::Connection)];
        assert_eq!(of(&[], one()).window, None);
        for (asked, granted) in [
            ("0", 0),
            ("59", 59),
            ("61", 60),
            ("99999999999999999999", 60),
        ] {
            assert_eq!(
                of(&[("x-nvcf-reconnect-window-secs", asked)], one()).window,
                Some(Duration::from_secs(granted))
            );
        }
    }

    #[test]
    fn largest_limits_of_several_versions_apply() {
        let terms = of(
            &[("x-nvcf-reconnect-window-secs", "1000")],
            vec![
                version(10_000, 500_000, Pin::Never),
                version(20_000, 60_000, Pin::Connection),
            ],
        );
        assert_eq!(terms.wait, Duration::from_secs(20));
        assert_eq!(terms.window, Some(Duration::from_secs(500)));
        assert!(terms.pins);
        assert!(!of(&[], vec![version(1, 1, Pin::Never)]).pins);
    }
}
