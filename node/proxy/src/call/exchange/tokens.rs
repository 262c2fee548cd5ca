//! The token counts of an exchange with an LLM server.

use super::Exchange;
use pontoon_llm::Report;

impl Exchange {
    /// The report of a successful response.
    pub(crate) fn report(&mut self) -> Option<Report> {
        let down = self.down.as_mut()?;
        let is_whole = down.is_done();
        Some(down.tokens.as_mut()?.finish(is_whole))
    }

    /// The estimates for a metered request and for its response.
    pub(crate) fn estimated_tokens(&self) -> [u64; 2] {
        [&self.up, &self.down].map(|flow| {
            let estimator = flow.as_ref().and_then(|flow| flow.estimator.as_ref());
            estimator.map_or(0, |estimator| estimator.tokens())
        })
    }
}
