//! Checks that the nodes' logs contain the texts that a scenario expects, so that an operator could diagnose its fault.

use super::{Verdict, reject};

/// Checks that each text is in at least one line.
pub fn logged(found: &[(String, usize)]) -> Verdict {
    let missing = found.iter().filter(|(_, lines)| *lines == 0);
    let missing = missing.map(|(text, _)| format!("no node has logged `{text}`"));
    reject(&missing.collect::<Vec<_>>())?;
    let lines = found
        .iter()
        .map(|(text, lines)| format!("{lines} x `{text}`"));
    Ok(lines.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_log_text_is_rejected() {
        let found = |lines| [("expired".to_owned(), lines)];
        assert!(logged(&found(2)).is_ok());
        assert!(logged(&found(0)).unwrap_err().contains("expired"));
    }
}
