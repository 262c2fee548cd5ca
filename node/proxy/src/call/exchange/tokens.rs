//! The token counts of an exchange with an LLM server.

use super::Exchange;
use pontoon_llm::Report;
use pontoon_net::http2::STREAM_WINDOW;

impl Exchange {
    /// The report of a successful response.
    pub(crate) fn report(&mut self) -> Option<Report> {
        let down = self.down.as_mut()?;
        let is_whole = down.is_done();
        Some(down.tokens.as_mut()?.finish(is_whole))
    }

    /// Frees the request's replay buffer when a response with this declared length begins. A metered request stays until the end of
    /// a short response, whose counts make its estimate unnecessary. Any other response could hold that memory for too long.
    pub(super) fn release_request(&mut self, length: Option<usize>) {
        let Some(up) = &mut self.up else {
            return;
        };
        if self.attempt.has_error_status {
            up.estimator = None;
        }
        let is_short = length.is_some_and(|length| length <= STREAM_WINDOW as usize);
        if up.estimator.is_none() || !up.is_done() || !is_short {
            up.drop_replay();
        }
    }

    /// The estimates for a metered request and for its response.
    pub(crate) fn estimated_tokens(&mut self) -> [u64; 2] {
        if let Some(up) = &mut self.up {
            up.drop_replay();
        }
        [&self.up, &self.down].map(|flow| {
            let estimator = flow.as_ref().and_then(|flow| flow.estimator.as_ref());
            estimator.map_or(0, |estimator| estimator.tokens())
        })
    }
}
