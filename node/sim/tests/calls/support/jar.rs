//! A cookie jar for one origin.

use super::set_cookies;
use pontoon_sim::Response;

/// Its cookies, the oldest first.
#[derive(Default)]
pub struct Jar(pub Vec<(String, String)>);

impl Jar {
    /// The value of `cookie`.
    pub fn header(&self) -> String {
        Vec::from_iter(self.0.iter().map(|(name, value)| format!("{name}={value}"))).join("; ")
    }

    pub fn update(&mut self, response: &Response) {
        for line in set_cookies(response) {
            let pair = line.split(';').next().and_then(|pair| pair.split_once('='));
            let (name, value) = pair.expect("a cookie");
            match self.0.iter_mut().find(|(known, _)| known == name) {
                _ if line.contains("Max-Age=0") => self.0.retain(|(known, _)| known != name),
                Some((_, known)) => value.clone_into(known),
                None => self.0.push((name.to_owned(), value.to_owned())),
            }
        }
    }

    /// The number of cookies that name a session.
    pub fn count(&self, session: &str) -> usize {
        self.0.iter().filter(|(_, value)| value == session).count()
    }
}
