//! Parses the values of CLI flags: weights, durations, regions, counts and rates. Each error describes the expected form.

pub(super) use pontoon_net::duration::parse as duration;
use pontoon_schema::user_limits::Per;
use std::time::Duration;

/// Reads `VERSION=WEIGHT`.
pub(super) fn weight(text: &str) -> Result<(String, u32), String> {
    let (version, weight) = text.split_once('=').unwrap_or((text, ""));
    match weight.parse::<u32>() {
        Ok(weight) if weight <= 10_000 && !version.is_empty() => Ok((version.into(), weight)),
        _ => Err(
            "expected VERSION=WEIGHT, with the version's name or id and a weight from 0 to 10000"
                .into(),
        ),
    }
}

/// Reads the lifetime of a key.
pub(super) fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = duration(text)?;
    if lifetime.is_zero() {
        Err("must be greater than 0".into())
    } else {
        Ok(lifetime)
    }
}

/// Reads a duration of a second or more.
pub(super) fn interval(text: &str) -> Result<Duration, String> {
    let interval = duration(text)?;
    if interval >= Duration::from_secs(1) {
        Ok(interval)
    } else {
        Err("must be at least 1s".into())
    }
}

/// Reads `OLD=NEW`.
pub(super) fn region(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((old, new)) if !old.is_empty() && !new.is_empty() => Ok((old.into(), new.into())),
        _ => Err("expected OLD=NEW, with the names of two regions".into()),
    }
}

/// Reads a number of sessions, or `none`.
pub(super) fn count(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(0),
        _ => text
            .parse()
            .map_err(|_| "expected a whole number, or none for no limit".into()),
    }
}

/// The value of a flag for a user's limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserLimitValue {
    /// 0 is no limit.
    Own(u64),
    /// The tenant's limit applies.
    Inherited,
}

pub(super) fn user_limit(text: &str, per: Per) -> Result<UserLimitValue, String> {
    match text {
        "inherit" => Ok(UserLimitValue::Inherited),
        _ => per
            .parse(text)
            .map(UserLimitValue::Own)
            .ok_or_else(|| format!("expected {}", per.expected())),
    }
}

/// Reads a number per second, or `none`.
pub(super) fn rate(text: &str) -> Result<f64, String> {
    let rate = match text {
        "none" => Some(0.0),
        _ => text.parse().ok(),
    };
    rate.filter(|rate| *rate == 0.0 || (0.001..=1e6).contains(rate))
        .ok_or_else(|| "expected a number from 0.001 to 1000000, or none for no limit".into())
}

/// Reads the start of a minute, in seconds since 1970. A time without a date is its last occurrence in UTC.
pub(super) fn minute(text: &str) -> Result<u64, String> {
    use pontoon_net::clock;
    let now = clock::unix_seconds();
    let of_today = [":00", ""]
        .into_iter()
        .find_map(|seconds| clock::parse_utc(&format!("{}T{text:0>5}{seconds}", clock::date(now))));
    let time = of_today.map(|time| if time > now { time - 86_400 } else { time });
    let time = time
        .or_else(|| clock::parse_utc(text))
        .or_else(|| clock::parse_utc(&format!("{text}:00")));
    time.map(|time| time - time % 60)
        .ok_or_else(|| "write a time in UTC such as 14:05, or 2027-01-09T14:05:00+01:00".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_err_8_none_and_zero_mean_no_limit() {
        for none in ["none", "0"] {
            assert_eq!(count(none), Ok(0));
            assert_eq!(rate(none), Ok(0.0));
        }
        assert_eq!((count("7"), rate("0.5")), (Ok(7), Ok(0.5)));
        for wrong in ["", "-1", "many", "NaN", "inf", "1e7", "0.0001"] {
            assert!(count(wrong).is_err(), "{wrong}");
            assert!(rate(wrong).unwrap_err().contains("none"), "{wrong}");
        }
    }

    #[test]
    fn a_key_lifetime_must_be_positive() {
        assert!(lifetime("0s").is_err());
        assert_eq!(lifetime("1s"), Ok(Duration::from_secs(1)));
    }

    #[test]
    fn durations_need_a_number_and_a_unit() {
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("2d"), Ok(Duration::from_secs(172_800)));
        for wrong in ["", "s", "90", "-1s", "1.5h", "1w", "99999999999999999999d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
