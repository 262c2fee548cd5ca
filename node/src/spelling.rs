//! Detects misspelled names, so that a typo in a joining node's region doesn't create a new region.

/// Shorter words are never treated as typos, because airport and country codes differ by one letter.
const WORD_MIN: usize = 4;

/// Returns the known name of which `name` looks like a typo: a hyphen is missing, or one longer word has a wrong,
/// missing, extra or transposed letter. Differences in numbers and short words distinguish real regions.
pub(crate) fn meant<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut known = known;
    known.find(|known| *known != name && is_typo(name, known))
}

fn is_typo(name: &str, known: &str) -> bool {
    if name.replace('-', "") == known.replace('-', "") {
        return true;
    }
    let words = name.split('-');
    let meant = known.split('-');
    if words.clone().count() != meant.clone().count() {
        return false;
    }
    let mut different = words.zip(meant).filter(|(word, meant)| word != meant);
    let letters = |word: &str| word.bytes().all(|byte| byte.is_ascii_alphabetic());
    match (different.next(), different.next()) {
        (Some((word, meant)), None) => {
            let long = meant.len() >= WORD_MIN && letters(word) && letters(meant);
            long && strsim::osa_distance(word, meant) == 1
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_distinguished_from_other_region_names() {
        let known = ["us-east", "eu-central-1", "lax", "zone-a"];
        let meant = |name| meant(name, known.into_iter());
        for (slip, region) in [
            ("us-esat", "us-east"),
            ("us-eas", "us-east"),
            ("useast", "us-east"),
            ("eu-centrall-1", "eu-central-1"),
            ("zoen-a", "zone-a"),
        ] {
            assert_eq!(meant(slip), Some(region), "{slip}");
        }
        for other in [
            "us-east",
            "us-west",
            "eu-central-2",
            "las",
            "zone-b",
            "eu-east",
            "us-east-2",
        ] {
            assert_eq!(meant(other), None, "{other}");
        }
    }
}
