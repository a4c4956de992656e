//! Sends and receives packets for quinn.
//!
//! The runtime wakes up for every event of a registered socket, even if no task waits for it. So
//! this one is not registered during pauses, and never for writing, of which Linux reports every
//! packet that has left.
#![allow(
    clippy::disallowed_methods,
    reason = "sends and receives packets, and pauses between reads"
)]

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::{Moderation, READ_PAUSE};

/// The UDP socket of a gateway.
#[derive(Debug)]
pub(crate) struct Socket {
    udp: Arc<UdpSocket>,
    state: UdpSocketState,
    reader: Mutex<Reader>,
    /// Whether the last packet found the send buffer full.
    is_full: AtomicBool,
}

#[derive(Debug)]
struct Reader {
    moderation: Moderation,
    wait: Wait,
}

/// What the next read waits for.
#[derive(Debug)]
enum Wait {
    Packet(AsyncFd<Arc<UdpSocket>>),
    Pause(Pin<Box<Sleep>>),
}

#[allow(
    deprecated,
    reason = "the successor is unsafe for descriptors that may be closed early; this one is owned"
)]
fn register(udp: &Arc<UdpSocket>) -> io::Result<Wait> {
    AsyncFd::with_interest(Arc::clone(udp), Interest::READABLE).map(Wait::Packet)
}

impl Socket {
    pub(crate) fn new(udp: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&udp).into())?;
        let moderation = Moderation::new(
            Instant::now().into_std(),
            state.recv_buffer_size((&udp).into())?,
        );
        let udp = Arc::new(udp);
        let reader = Mutex::new(Reader {
            moderation,
            wait: register(&udp)?,
        });
        Ok(Self {
            udp,
            state,
            reader,
            is_full: AtomicBool::new(false),
        })
    }

    /// Allows pauses between reads for this time.
    pub(crate) fn moderate(&self, time: Duration) {
        self.reader()
            .moderation
            .allow((Instant::now() + time).into_std());
    }

    fn reader(&self) -> MutexGuard<'_, Reader> {
        self.reader.lock()
    }

    /// Decides what to wait for, now that the socket is empty.
    fn drained(&self, reader: &mut Reader) {
        match (
            reader.moderation.next_read(Instant::now().into_std()),
            &mut reader.wait,
        ) {
            (Some(at), Wait::Pause(pause)) => pause.as_mut().reset(at.into()),
            (Some(at), wait) => *wait = Wait::Pause(Box::pin(sleep_until(at.into()))),
            (None, Wait::Packet(_)) => {}
            // Fails for lack of kernel memory, and is tried again after the pause.
            (None, wait) => {
                *wait =
                    register(&self.udp).unwrap_or_else(|_| Wait::Pause(Box::pin(sleep(READ_PAUSE))))
            }
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writer {
            socket: self,
            pause: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // Reports no other error than a full buffer.
        let sent = self.state.send((&self.udp).into(), transmit);
        self.is_full.store(sent.is_err(), Ordering::Relaxed);
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let reader = &mut *self.reader();
        loop {
            let mut receive = || self.state.recv((&self.udp).into(), buffers, metas);
            let received = match &mut reader.wait {
                Wait::Packet(udp) => ready!(udp.poll_read_ready(cx))?
                    .try_io(|_| receive())
                    .unwrap_or(Err(ErrorKind::WouldBlock.into())),
                Wait::Pause(pause) => {
                    ready!(pause.as_mut().poll(cx));
                    receive()
                }
            };
            match received {
                Ok(count) => {
                    let packets = metas
                        .iter()
                        .take(count)
                        .map(|meta| meta.len.div_ceil(meta.stride.max(1)));
                    reader.moderation.received(packets.sum());
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.drained(reader),
                // Errors concern one packet, and some systems report those of ICMP, which anybody
                // can send.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Makes a connection pause after the send buffer was full.
#[derive(Debug)]
struct Writer {
    socket: Arc<Socket>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl UdpPoller for Writer {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.is_full.load(Ordering::Relaxed) {
            ready!(
                self.pause
                    .get_or_insert_with(|| Box::pin(sleep(READ_PAUSE)))
                    .as_mut()
                    .poll(cx)
            );
        }
        self.pause = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt;

    use super::super::{MIN_MODERATED_RATE, RATE_PERIOD, are_far, is_bulk};
    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(600);

    #[test]
    fn pauses_need_many_packets_and_no_near_neighbour() {
        let second = Duration::from_secs(1);
        let ms = Duration::from_millis;
        assert!(is_bulk(8000, second) && !is_bulk(500, second));
        assert!(are_far([ms(80), ms(300)].into_iter()));
        assert!(!are_far([ms(80), ms(10)].into_iter()) && !are_far([].into_iter()));
    }

    #[test]
    fn reads_pause_while_that_is_allowed_saves_wakeups_and_overflows_no_buffer() {
        let mut now = Instant::now().into_std();
        // The most that Linux allows by default.
        let mut moderation = Moderation::new(now, 416 << 10);
        let mut pauses = |allowed: Duration, packets_a_ms: usize| {
            moderation.allow(now + allowed);
            moderation.received(packets_a_ms * usize::try_from(RATE_PERIOD.as_millis()).unwrap());
            now += RATE_PERIOD;
            moderation.next_read(now).is_some()
        };
        assert!(!pauses(Duration::ZERO, 8));
        assert!(pauses(RATE_PERIOD * 2, 8));
        assert!(!pauses(Duration::ZERO, 8), "no longer allowed");
        assert_eq!(
            [0, 1, 8, 80, 8].map(|packets| pauses(TEST_TIMEOUT, packets)),
            [false, false, true, false, true]
        );
    }

    /// Unlike `timeout`, it does not poll again at the deadline, which would hide a lost wakeup.
    async fn woken<T>(work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            () = sleep(TEST_TIMEOUT) => panic!("never woken"),
            done = work => done,
        }
    }

    async fn receive(socket: &Socket) -> Vec<u8> {
        let (mut buffer, mut metas) = ([0; 64], [RecvMeta::default()]);
        let count =
            poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut metas))
                .await;
        assert_eq!(count.unwrap(), 1);
        buffer[..metas[0].len].to_vec()
    }

    #[tokio::test]
    async fn packets_arrive_before_during_and_after_pauses() {
        let socket = Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.moderate(TEST_TIMEOUT);
        for (number, rate) in (0..).zip([
            0,
            MIN_MODERATED_RATE,
            MIN_MODERATED_RATE,
            0,
            MIN_MODERATED_RATE,
            0,
        ]) {
            {
                let mut reader = socket.reader();
                // A period that does not end during the test.
                reader.moderation.rate = rate;
                reader.moderation.began = (Instant::now() + TEST_TIMEOUT).into_std();
                socket.drained(&mut reader);
                assert_eq!(matches!(reader.wait, Wait::Pause(_)), rate > 0);
            }
            assert_eq!(receive(&socket).now_or_never(), None);
            peer.send_to(&[number], socket.local_addr().unwrap())
                .unwrap();
            assert_eq!(woken(receive(&socket)).await, [number]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_tries_again_after_the_send_buffer_was_full() {
        let socket = Arc::new(Socket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap());
        let mut writer = Arc::clone(&socket).create_io_poller();
        assert!(
            poll_fn(|cx| writer.as_mut().poll_writable(cx))
                .now_or_never()
                .is_some()
        );
        socket.is_full.store(true, Ordering::Relaxed);
        for _ in 0..2 {
            assert!(
                poll_fn(|cx| writer.as_mut().poll_writable(cx))
                    .now_or_never()
                    .is_none(),
                "quinn would spin"
            );
            woken(poll_fn(|cx| writer.as_mut().poll_writable(cx)))
                .await
                .unwrap();
        }
    }
}
