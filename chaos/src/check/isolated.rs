//! Checks tenant isolation: no tenant can use another tenant's sessions, even if it may call the same function.

use super::{Verdict, reject};
use crate::history::{ANSWERED, History, Kind, Outcome};

/// Checks that no session served a client of another tenant.
pub fn isolated(history: &History) -> Verdict {
    let tried = history.ops.iter().filter(|op| op.kind == Kind::Trespass);
    let answered = tried.clone().filter_map(|op| match &op.outcome {
        Outcome::Failed { code, text } if *code == ANSWERED => Some(text.clone()),
        _ => None,
    });
    reject(&answered.collect::<Vec<_>>())?;
    Ok(format!(
        "{} attempts were refused",
        tried.filter(|op| op.ok()).count()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;

    #[test]
    fn serving_another_tenant_is_rejected() {
        let refused = op("", Kind::Trespass, 0, ok("", 0));
        let unheard = op("", Kind::Trespass, 0, failed(14));
        let leak = op("", Kind::Trespass, 0, failed(ANSWERED));
        assert!(isolated(&history(vec![refused.clone(), unheard])).is_ok());
        assert!(isolated(&history(vec![refused, leak])).is_err());
    }
}
