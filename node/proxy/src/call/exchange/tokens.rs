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

    /// The estimate for a metered request and its response.
    pub(crate) fn estimated_tokens(&self) -> u64 {
        let flows = self.up.iter().chain(&self.down);
        flows
            .filter_map(|flow| flow.estimator.as_ref())
            .map(|estimator| estimator.tokens())
            .sum()
    }
}
