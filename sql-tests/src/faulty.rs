//! A proxy for an HTTP server, which injects the faults of networks and of busy servers.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::dice::Dice;

/// The fault that is injected into one connection.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    /// It is closed before anything is read.
    Closed,
    /// The server never hears of the request, and the client gets one of `REFUSALS`.
    Refused,
    /// The server does what it is asked, and the answer gets lost on the way after some bytes.
    AnswerCut,
    /// The request ends too early.
    RequestCut,
    Delayed,
    /// The server gets the request a second time, after the client has finished with it.
    Repeated,
}

const FAULTS: [Fault; 6] = [
    Fault::Closed,
    Fault::Refused,
    Fault::AnswerCut,
    Fault::RequestCut,
    Fault::Delayed,
    Fault::Repeated,
];

/// Transient errors that a server returns under load or during credential rotation.
const REFUSALS: [(u16, &str); 4] = [
    (500, "InternalError"),
    (503, "SlowDown"),
    (403, "AccessDenied"),
    (412, "PreconditionFailed"),
];

/// A secret that each refusal contains, because S3's errors repeat the token of the request.
pub const REPEATED_SECRET: &str = "hunter2hunter2";

pub struct Proxy {
    pub address: String,
    ended: Arc<AtomicBool>,
    trap: Arc<Trap>,
}

/// The faults that a test has requested, which the threads of all connections share.
#[derive(Default)]
struct Trap {
    kill: Mutex<PlannedKill>,
    /// The method and the path of each request since the last call of [`Proxy::requests`].
    requests: Mutex<Vec<String>>,
    /// Requests that have this in their first line, in lower case, are refused.
    forbidden: Mutex<Option<&'static str>>,
    is_closed: AtomicBool,
    /// The percentage of new connections that get a fault.
    percent: AtomicU64,
    /// True once [`Proxy::fail`] has affected a connection.
    has_failed: AtomicBool,
    /// The server does not see this header of requests.
    hidden_header: Mutex<Option<&'static str>>,
    /// The bytes per second of each connection; 0 for no limit.
    rate: AtomicU64,
    /// A word, and the number of requests with that word that may pass before the others stall.
    stalled: Mutex<Option<(&'static str, usize)>>,
}

/// Kills a process at a chosen chunk of its traffic with the server. That chunk is dropped.
#[derive(Default)]
struct PlannedKill {
    chunks_left: u64,
    /// `None` if no kill is planned, or if it has happened.
    process: Option<Pid>,
}

impl Trap {
    fn is_first_fault_due(&self) -> bool {
        self.percent.load(Ordering::Acquire) > 0 && !self.has_failed.load(Ordering::Acquire)
    }

    /// Records a chunk that begins a request, and waits while that request is stalled. Returns true
    /// if the request is forbidden.
    fn forbids(&self, piece: &[u8]) -> bool {
        let line = String::from_utf8_lossy(
            piece
                .split(|byte| *byte == b'\r')
                .next()
                .unwrap_or_default(),
        );
        let Some(request) = line.strip_suffix(" HTTP/1.1") else {
            return false;
        };
        self.requests.lock().unwrap().push(request.to_owned());
        while self.stalls(request) {
            thread::sleep(Duration::from_millis(10));
        }
        self.forbidden
            .lock()
            .unwrap()
            .is_some_and(|word| request.to_lowercase().contains(word))
    }

    fn stalls(&self, request: &str) -> bool {
        let mut stalled = self.stalled.lock().unwrap();
        let Some((word, passing)) = &mut *stalled else {
            return false;
        };
        if !request.contains(*word) {
            return false;
        }
        if *passing == 0 {
            return true;
        }
        *passing -= 1;
        false
    }

    /// Counts a chunk, and returns true if that has killed the process.
    fn springs(&self) -> bool {
        let mut kill = self.kill.lock().unwrap();
        kill.chunks_left = kill.chunks_left.saturating_sub(1);
        if kill.chunks_left > 0 {
            return false;
        }
        // The signal fails if the process has already ended by itself.
        kill.process
            .take()
            .is_some_and(|process| kill_process(process, Signal::KILL).is_ok())
    }
}

impl Proxy {
    /// Starts a proxy for `server`, at first without faults. `seed` decides the later faults.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn before(server: &str, seed: u64) -> io::Result<Proxy> {
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let address = listener.local_addr()?.to_string();
        let ended = Arc::new(AtomicBool::new(false));
        let over = ended.clone();
        let server = server.to_owned();
        let trap = Arc::<Trap>::default();
        let set = trap.clone();
        thread::spawn(move || {
            let mut dice = Dice::seeded(seed);
            for client in listener.incoming().flatten() {
                if over.load(Ordering::Acquire) {
                    break;
                }
                let percent = set.percent.load(Ordering::Acquire);
                let is_chosen = dice.chance(percent) || set.is_first_fault_due();
                let fault = if set.is_closed.load(Ordering::Acquire) {
                    Fault::Closed
                } else if is_chosen {
                    set.has_failed.store(true, Ordering::Release);
                    *dice.pick(&FAULTS)
                } else {
                    Fault::None
                };
                // Most cuts lie among the headers, and the others far into an object.
                let within = *dice.pick(&[2000, 2000, 4 << 20]);
                let server = server.clone();
                let trap = set.clone();
                let cut = dice.below(within) as usize;
                thread::spawn(move || pass(client, &server, fault, cut, &trap));
            }
        });
        Ok(Proxy {
            address,
            ended,
            trap,
        })
    }

    /// Injects faults into a share of the new connections. The first one always gets a fault.
    /// Until then, kept-alive connections are closed when they are next used, because a client may
    /// otherwise never open a new one.
    pub fn fail(&self, percent: u64) {
        self.trap.percent.store(percent, Ordering::Release);
    }

    /// Stops injecting faults. Panics if none was injected.
    #[track_caller]
    pub fn end_faults(&self) {
        self.fail(0);
        assert!(
            self.trap.has_failed.load(Ordering::Acquire),
            "the proxy injected no fault"
        );
    }

    /// Starts or ends an outage, which also closes kept-alive connections when they are next used.
    pub fn close(&self, is_closed: bool) {
        self.trap.is_closed.store(is_closed, Ordering::Release);
    }

    /// Stalls the requests that have a word in their method or path, after `passing` of them.
    pub fn stall(&self, word: &'static str, passing: usize) {
        *self.trap.stalled.lock().unwrap() = Some((word, passing));
    }

    /// Hides a header, given in lower case, from the server.
    pub fn hide_header(&self, name: &'static str) {
        *self.trap.hidden_header.lock().unwrap() = Some(name);
    }

    /// Limits each connection to a number of bytes per second.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.trap.rate.store(bytes_per_second, Ordering::Release);
    }

    /// Ends a stall, so that the waiting requests and the later ones pass.
    pub fn resume(&self) {
        *self.trap.stalled.lock().unwrap() = None;
    }

    /// Returns the method and the path of each request since the last call.
    pub fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.trap.requests.lock().unwrap())
    }

    /// Denies access to requests that have a word in their method or path.
    pub fn forbid(&self, word: Option<&'static str>) {
        *self.trap.forbidden.lock().unwrap() = word;
    }

    /// Kills a process at the given chunk from now on. A chunk is a request, an answer, or a part
    /// of a long one.
    pub fn kill_at(&self, piece: u64, process: u32) {
        *self.trap.kill.lock().unwrap() = PlannedKill {
            chunks_left: piece,
            process: Pid::from_raw(process as i32),
        };
    }

    /// Cancels a planned kill, and returns true if it had not happened yet.
    pub fn spare(&self) -> bool {
        self.trap.kill.lock().unwrap().process.take().is_some()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Release);
        self.resume();
        // The thread is blocked in `accept`, so one more connection makes it see the flag.
        let _ = TcpStream::connect(&self.address);
    }
}

/// Relays one connection, with its fault. An error only ends the connection, which is a fault too.
fn pass(
    mut client: TcpStream,
    address: &str,
    fault: Fault,
    cut: usize,
    trap: &Arc<Trap>,
) -> io::Result<()> {
    match fault {
        Fault::Closed => return client.shutdown(Shutdown::Both),
        Fault::Refused => {
            let _ = client.read(&mut [0; 4096])?;
            return refuse(client, REFUSALS[cut % REFUSALS.len()]);
        }
        Fault::Delayed => thread::sleep(Duration::from_millis(300)),
        _ => (),
    }
    let server = TcpStream::connect(address)?;
    let most = |cuts: bool| if cuts { cut } else { usize::MAX };
    let request = most(matches!(fault, Fault::RequestCut));
    let answer = most(matches!(fault, Fault::AnswerCut));
    let from = client.try_clone()?;
    let to = server.try_clone()?;
    let set = trap.clone();
    let there = thread::spawn(move || {
        let mut heard = Vec::new();
        copy(
            from,
            to,
            request,
            &set,
            matches!(fault, Fault::Repeated).then_some(&mut heard),
        );
        heard
    });
    copy(server, client, answer, trap, None);
    if let Some(heard) = there.join().ok().filter(|heard| !heard.is_empty()) {
        let mut again = TcpStream::connect(address)?;
        again.write_all(&heard)?;
        again.read_exact(&mut [0])?;
    }
    Ok(())
}

fn refuse(mut client: TcpStream, (status, code): (u16, &str)) -> io::Result<()> {
    let body = format!("<Error><Code>{code}</Code><Token-0>{REPEATED_SECRET}</Token-0></Error>");
    let answer = format!(
        "HTTP/1.1 {status} {code}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    client.write_all(answer.as_bytes())?;
    client.shutdown(Shutdown::Write)?;
    // A connection that is closed with something unread is reset, and the answer lost.
    io::copy(&mut client, &mut io::sink())?;
    Ok(())
}

/// Copies at most `most` bytes, also into `kept`, and then closes both connections.
fn copy(
    mut from: TcpStream,
    mut to: TcpStream,
    mut most: usize,
    trap: &Trap,
    mut kept: Option<&mut Vec<u8>>,
) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read) = from.read(&mut buffer)
        && !trap.is_closed.load(Ordering::Acquire)
        && !trap.is_first_fault_due()
    {
        let passed = read.min(most);
        if trap.forbids(&buffer[..read]) {
            let _ = from
                .try_clone()
                .and_then(|client| refuse(client, REFUSALS[2]));
            break;
        }
        if let Some(header) = trap
            .hidden_header
            .lock()
            .unwrap()
            .map(|name| format!("\n{name}:"))
            && let Some(at) = buffer[..read]
                .windows(header.len())
                .position(|bytes| bytes == header.as_bytes())
        {
            buffer[at + 1] = b'x';
        }
        if let Some(micros) =
            (read as u64 * 1_000_000).checked_div(trap.rate.load(Ordering::Acquire))
        {
            thread::sleep(Duration::from_micros(micros));
        }
        if let Some(kept) = &mut kept {
            kept.extend_from_slice(&buffer[..passed]);
        }
        if read == 0 || trap.springs() || to.write_all(&buffer[..passed]).is_err() || passed < read
        {
            break;
        }
        most -= passed;
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
