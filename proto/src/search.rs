//! Matches the text of the console's search field against names and ids (O-CON-4).

use crate::peer::Search;
use uuid::Uuid;

/// The fewest digits that count as the start of an id. Shorter words, such as `ada`, would match ids by chance.
const ID_PREFIX_MIN: usize = 6;

impl Search {
    /// A text in double quotes must be a whole name. Case never matters.
    pub fn new(text: &str) -> Self {
        let text = text.trim().to_lowercase();
        let quoted = text
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        let digits = quoted.unwrap_or(&text).replace('-', "");
        let is_id =
            digits.len() >= ID_PREFIX_MIN && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        Self {
            is_exact: quoted.is_some(),
            id_prefix: if is_id && (quoted.is_none() || digits.len() == 32) {
                digits
            } else {
                String::new()
            },
            text: quoted.unwrap_or(&text).to_owned(),
            ids: Vec::new(),
        }
    }

    /// Whether it selects a record with this name.
    pub fn matches(&self, name: &str) -> bool {
        let matches = |name: &str| {
            if self.is_exact {
                name == self.text
            } else {
                name.contains(&self.text)
            }
        };
        self.text.is_empty()
            || if name.chars().any(char::is_uppercase) {
                matches(&name.to_lowercase())
            } else {
                matches(name)
            }
    }

    /// Whether it selects a record with this id.
    pub fn matches_id(&self, id: Uuid) -> bool {
        let has_prefix = || {
            id.simple()
                .encode_lower(&mut Uuid::encode_buffer())
                .starts_with(&self.id_prefix)
        };
        self.ids
            .binary_search_by(|known| known[..].cmp(id.as_bytes()))
            .is_ok()
            || !self.id_prefix.is_empty() && has_prefix()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_con_4_text_matches_a_part_of_a_name_or_the_start_of_an_id() {
        let id = Uuid::parse_str("adabeef0-0000-4000-8000-000000000001").unwrap();
        let cases = [
            ("", true, false),
            (" ADA ", true, false),
            ("\"ada\"", false, false),
            ("\"nevada\"", true, false),
            ("adabee", false, true),
            ("adabeef0-00", false, true),
            ("\"adabee\"", false, false),
        ];
        for (text, name, is_id) in cases {
            let search = Search::new(text);
            assert_eq!(
                (search.matches("Nevada"), search.matches_id(id)),
                (name, is_id),
                "{text}"
            );
        }
    }
}
