//! Part of `bench calls`: measures the CPU time per call of Pontoon and nginx when both the client and the worker use HTTP/1.1,
//! as OpenAI clients and most web servers do.

use super::http1_client::Caller;
use super::load;
use super::systems::{Launcher, Route, System};
use super::{Cost, Load, Options, in_turns};
use crate::bench::Other;
use crate::cluster::proxies::Proxy;
use crate::error::Error;
use bytes::Bytes;
use std::time::Duration;

/// Number of connections, each with one call at a time.
const CONNECTIONS: u32 = 32;

/// Sizes of the messages, in bytes.
const SIZES: [u32; 2] = [5, 65_536];

/// Measures CPU time per call, for Pontoon and nginx.
pub(super) async fn measure(options: &Options, launcher: &Launcher) -> Result<Vec<Cost>, Error> {
    let nginx = options.common.wants(Other::Nginx);
    let nginx = nginx.then_some(Route::Other(Proxy::Nginx));
    let mut systems = Vec::new();
    for route in nginx.into_iter().chain([Route::PontoonHttp1]) {
        eprintln!("starting {}, HTTP/1.1", route.name());
        systems.push(launcher.start(route).await?);
    }
    let systems: Vec<&System> = systems.iter().collect();
    let span = Duration::from_millis(options.span_ms);
    let mut rows = Vec::new();
    for bytes in SIZES {
        eprintln!("http1: {bytes} B");
        let once = async |system: &System| once(system, bytes, span).await;
        let seen = in_turns(options.rounds, &systems, once).await?;
        rows.extend(seen.iter().map(|seen| Cost::median(seen)));
    }
    Ok(rows)
}

async fn once(system: &System, bytes: u32, span: Duration) -> Result<Cost, Error> {
    let mut callers = Vec::new();
    for _ in 0..CONNECTIONS {
        callers.push(Caller::connect(&system.endpoint).await?);
    }
    let message = Bytes::from(vec![7; bytes as usize]);
    let counted = load::call_all(callers, &message, span, || system.cpu()).await?;
    let load = Load {
        bytes,
        streams: CONNECTIONS,
        connections: CONNECTIONS,
    };
    Ok(Cost::new(system, load, span, &counted))
}
