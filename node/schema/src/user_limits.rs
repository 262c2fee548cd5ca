//! The text form of a user's limits, such as `60/min` and `2M/day`, in flags, catalog files and tables. 0 stands for `none`.

/// The period of a limit.
#[derive(Clone, Copy, Debug)]
pub enum Per {
    /// That of a rate.
    Minute,
    /// That of a budget of tokens.
    Day,
}

const FACTORS: [(&str, u64); 2] = [("M", 1_000_000), ("k", 1_000)];

impl Per {
    fn unit(self) -> &'static str {
        match self {
            Self::Minute => "/min",
            Self::Day => "/day",
        }
    }

    /// Describes the valid texts.
    pub fn expected(self) -> &'static str {
        match self {
            Self::Minute => "a whole number of calls a minute, such as 60/min, or none",
            Self::Day => "a whole number of tokens a day, such as 500k/day or 2M/day, or none",
        }
    }

    /// Reads a limit.
    pub fn parse(self, text: &str) -> Option<u64> {
        if text == "none" {
            return Some(0);
        }
        let amount = text.strip_suffix(self.unit())?;
        let scaled = FACTORS
            .into_iter()
            .find_map(|(suffix, factor)| Some((amount.strip_suffix(suffix)?, factor)));
        let (number, factor) = scaled.unwrap_or((amount, 1));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u64 = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_u64.checked_pow(fraction.len().try_into().ok()?)?;
        let product = digits.checked_mul(factor)?;
        (product > 0 && product.is_multiple_of(divisor)).then_some(product / divisor)
    }

    /// Writes a limit.
    pub fn show(self, limit: u64) -> String {
        if limit == 0 {
            return "none".to_owned();
        }
        let (suffix, factor) = FACTORS
            .into_iter()
            .find(|(_, factor)| limit.is_multiple_of(*factor))
            .unwrap_or(("", 1));
        format!("{}{suffix}{}", limit / factor, self.unit())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_usr_1_factors_are_decimal_and_the_period_is_required() {
        for (text, limit) in [
            ("none", 0),
            ("7/day", 7),
            ("1500k/day", 1_500_000),
            ("2M/day", 2_000_000),
        ] {
            assert_eq!(
                (Per::Day.parse(text), &*Per::Day.show(limit)),
                (Some(limit), text)
            );
        }
        assert_eq!(Per::Day.parse("1.5M/day"), Some(1_500_000));
        for text in [
            "",
            "2M",
            "2M/min",
            "2m/day",
            "0/day",
            "-1/day",
            "0.5/day",
            "/day",
            "1e3/day",
            "99999999999999999M/day",
        ] {
            assert_eq!(Per::Day.parse(text), None, "{text}");
        }
    }
}
