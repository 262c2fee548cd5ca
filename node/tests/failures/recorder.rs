//! A way to a node's worker port that can be watched and slowed down.

use crate::support::wait;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// Carries connections to a node, and keeps the heads of CONNECTs that it sees.
pub struct Recorder {
    pub address: String,
    connects: Arc<Mutex<Vec<String>>>,
    /// How long bytes take each way, milliseconds.
    slow: Arc<AtomicU64>,
}

impl Recorder {
    pub fn start(to: &str) -> Recorder {
        Self::towards(&Arc::new(OnceLock::from(to.to_owned())))
    }

    /// To a node whose address comes later; until then nobody is reached.
    pub fn towards(to: &Arc<OnceLock<String>>) -> Recorder {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let (connects, slow) = (Arc::default(), Arc::default());
        let (kept, late, to) = (Arc::clone(&connects), Arc::clone(&slow), Arc::clone(to));
        std::thread::spawn(move || {
            for from in listener.incoming().map_while(Result::ok) {
                let Some(Ok(above)) = to.get().map(TcpStream::connect) else {
                    continue;
                };
                let back = (above.try_clone(), from.try_clone());
                let (Ok(above_too), Ok(from_too)) = back else {
                    continue;
                };
                let kept = Some(Arc::clone(&kept));
                let (up, down) = (Arc::clone(&late), Arc::clone(&late));
                std::thread::spawn(move || pump(from, above, &up, kept));
                std::thread::spawn(move || pump(above_too, from_too, &down, None));
            }
        });
        Recorder {
            address,
            connects,
            slow,
        }
    }

    /// From now on, bytes take so long each way.
    pub fn slow(&self, span: Duration) {
        let ms = u64::try_from(span.as_millis()).expect("short");
        self.slow.store(ms, Ordering::Relaxed);
    }

    /// A header of the CONNECT for this session.
    pub fn header(&self, id: &str, name: &str) -> Option<String> {
        let connects = self.connects.lock().expect("no panic");
        let head = connects.iter().find(|head| head.contains(id))?;
        let line = head.lines().find(|line| line.starts_with(name))?;
        Some(line.rsplit(' ').next()?.to_owned())
    }
}

fn pump(
    mut from: TcpStream,
    mut to: TcpStream,
    slow: &AtomicU64,
    keep: Option<Arc<Mutex<Vec<String>>>>,
) {
    let mut bytes = [0; 16 << 10];
    let mut keep = keep;
    while let Ok(n @ 1..) = from.read(&mut bytes) {
        if let Some(kept) = keep.take() {
            let head = String::from_utf8_lossy(&bytes[..n]);
            kept.lock().expect("no panic").push(head.into_owned());
        }
        wait::hold_up(Duration::from_millis(slow.load(Ordering::Relaxed)));
        if to.write_all(&bytes[..n]).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Write).ok();
}
