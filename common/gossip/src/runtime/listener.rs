//! Answers requests over TCP.
#![allow(
    clippy::disallowed_methods,
    reason = "owns sockets and reads the clock"
)]

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::tcp::{CONNECTION_TIMEOUT, REFUSED, read_envelope, who_is, write_frame};
use super::{Command, Link, OfferReply, keyring};
use crate::envelope::SEALED;
use crate::wire::{Frame, Snapshot};

async fn answer_state(link: &Link, theirs: Snapshot) -> Option<Frame> {
    // A second time if the name's holder turned out to be dead.
    for _ in 0..2 {
        let (tx, rx) = oneshot::channel();
        link.send(Command::Offer(theirs.clone(), tx)).await;
        match rx.await.ok()? {
            OfferReply::State(ours) => return Some(Frame::State(ours)),
            OfferReply::Taken(claim) => return Some(Frame::Taken(claim)),
            OfferReply::Foreign(reason) => return Some(Frame::Refused(reason)),
            OfferReply::Gone => {
                return Some(Frame::Refused(
                    "the node has left and is about to stop".to_owned(),
                ));
            }
            OfferReply::Ask(holder) => match who_is(link, &holder.name, holder.addr).await {
                Some(claim) => {
                    tracing::warn!(name = %holder.name, held_by = %holder.addr, refused = %theirs.from.addr,
                        "refused a node: its node_name is in use");
                    return Some(Frame::Taken(claim));
                }
                None => link.send(Command::Vacate(holder)).await,
            },
        }
    }
    None
}

/// Serves one connection: one request, one response.
pub(super) async fn serve(link: &Link, mut stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let served = timeout(CONNECTION_TIMEOUT, async {
        let body = read_envelope(&mut stream).await?;
        let plain = match link.envelope.open(&body) {
            Ok(plain) => plain,
            Err(error) => {
                link.count_undecryptable();
                let refusal = [0, 0, 0, 2, REFUSED, error.code()];
                stream.write_all(&refusal).await?;
                return stream.shutdown().await;
            }
        };
        let answer = match Frame::decode(&plain) {
            Ok(Frame::State(theirs)) => answer_state(link, theirs).await,
            Ok(Frame::Packets(packets)) => {
                let (tx, rx) = oneshot::channel();
                link.send(Command::Packets(packets, Some(tx))).await;
                rx.await.ok().map(Frame::Packets)
            }
            Ok(Frame::WhoIs) => {
                let (tx, rx) = oneshot::channel();
                link.send(Command::Claim(tx)).await;
                rx.await.ok().map(Frame::IAm)
            }
            Ok(frame @ (Frame::Keyring(_) | Frame::ForwardKeyring(..))) => {
                let sealed = body.first() == Some(&SEALED);
                Some(keyring::serve(link, frame, sealed).await)
            }
            Ok(_) | Err(_) => Some(Frame::Refused("not a question".to_owned())),
        };
        if let Some(answer) = answer {
            write_frame(&mut stream, link, &answer).await?;
        }
        stream.shutdown().await
    });

    if let Ok(Err(error)) = served.await {
        tracing::debug!(%error, "gossip connection");
    }
}
