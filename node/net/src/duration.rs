//! Parses and formats command-line durations such as `90s`.

use std::time::Duration;

const EXPECTED: &str = "expected a number and a unit (ms, s, m, h or d), for example 90s";

/// Parses a number with a unit, such as `90s`.
///
/// # Errors
///
/// The expected form.
pub fn parse(text: &str) -> Result<Duration, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60 * 1000,
        "h" => 3600 * 1000,
        "d" => 24 * 3600 * 1000,
        _ => return Err(EXPECTED.into()),
    };
    let millis = number
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(unit));
    millis
        .map(Duration::from_millis)
        .ok_or_else(|| EXPECTED.into())
}

/// As [`parse`], for flags whose bare numbers are seconds.
///
/// # Errors
///
/// The expected form.
pub fn or_seconds(text: &str) -> Result<Duration, String> {
    text.parse()
        .map(Duration::from_secs)
        .or_else(|_| parse(text))
}

/// Formats milliseconds as [`parse`] reads them, in the largest unit that divides them.
pub fn show(ms: u64) -> String {
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1_000, "s"),
    ];
    match units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit)) {
        _ if ms == 0 => "0s".to_owned(),
        Some((unit, name)) => format!("{}{name}", ms / unit),
        None => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_numbers_are_seconds_only_where_a_flag_says_so() {
        let seconds = |count| Ok(Duration::from_secs(count));
        assert_eq!(
            ["10", "10s", "10000ms"].map(or_seconds),
            [10; 3].map(seconds)
        );
        assert_eq!(or_seconds("5m"), seconds(300));
        for text in ["", "s", "1.5s", "-1", "10 s", "99999999999999999999d"] {
            assert_eq!(or_seconds(text), Err(EXPECTED.into()), "{text}");
        }
        assert!(parse("10").is_err());
    }
}
