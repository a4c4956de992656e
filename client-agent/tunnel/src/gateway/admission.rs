//! Admission of flows at a gateway of the calling datacenter: checks the machine ([`CallerRules`])
//! and its token ([`super::permits`]), and ends flows whose token loses the permission.
#![allow(clippy::disallowed_methods, reason = "waits under deadlines")]

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::member::Members;
use causeway_proto::meta::Meta;
use causeway_proto::peer::{Peer, Role};
use causeway_proto::rejection::Reason;
use causeway_proto::tunnel;
use causeway_util::tasks::Tasks;
use futures::StreamExt;
use http_body_util::{BodyStream, Full, StreamBody};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::callers::CallerRules;
use super::permits::{Permit, Permits, Question, Verdict};
use crate::audit;
use crate::carrier::stream::{Incoming, TunnelStream};
use crate::frame::{Frame, Refusal};

/// Timeout for the first frame.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a flow waits for the first verdict on its token. Its agent waits twice as long for an
/// answer.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for telling the service's end that a flow is over.
const RESET_TIMEOUT: Duration = Duration::from_millis(2500);
/// Stands for the service of a resumed flow that names none. Only a rule for all services covers
/// it.
const ANY_SERVICE: &str = "*";

/// Dependencies of [`admitting`].
pub struct AdmissionParts {
    /// The gateway of this process, which carries the admitted flows.
    pub gateway: Channel,
    /// Channel to other datacenters that adds no token; `None`: access control is off.
    pub tokens_checked_by: Option<Channel>,
    /// Rules for the calling machines.
    pub rules: CallerRules,
    /// This datacenter.
    pub datacenter: String,
    /// The address of this node, which counts for the flows of its own agent.
    pub address: IpAddr,
    /// Members of this datacenter.
    pub members: watch::Receiver<Members>,
}

/// Returns the channel for [`tunnel::OPEN`] from this datacenter. Its tasks end with `stop`.
pub fn admitting(parts: AdmissionParts, tasks: Tasks, stop: CancellationToken) -> Channel {
    if parts.tokens_checked_by.is_none() && parts.rules.networks.is_none() {
        return parts.gateway;
    }

    let permits = parts
        .tokens_checked_by
        .clone()
        .map(|channel| Permits::new(channel, tasks, stop));
    let admission = Arc::new(Admission { parts, permits });
    Channel::from_fn(move |request| {
        let admission = admission.clone();
        async move { Box::pin(admission.open(request)).await }
    })
}

/// Why a flow does not pass.
enum AdmissionError {
    /// The caller may not connect.
    Denied(String),
    /// The caller may try again.
    Undecided(Status),
}

struct Admission {
    parts: AdmissionParts,
    permits: Option<Arc<Permits>>,
}

impl Admission {
    async fn open(&self, request: Request) -> Result<Response, TransportError> {
        // Another gateway of this datacenter passes on a flow that it has admitted. Its own agent
        // would name a service.
        let is_gateway = |peer: &Peer| peer.has_role(Role::Gateway, &self.parts.datacenter);
        if !request.headers().contains_key(tunnel::SERVICE)
            && request.extensions().get::<Peer>().is_some_and(is_gateway)
        {
            return self.parts.gateway.call(request).await;
        }

        let (head, body) = request.into_parts();
        let mut incoming = Incoming::from_body(body);
        let Ok(Ok(first @ (Frame::Open(..) | Frame::Resume(..)))) =
            timeout(FIRST_FRAME_TIMEOUT, incoming.next()).await
        else {
            return Ok(Reason::Deadline
                .status("the first frame of a flow did not arrive")
                .into_http());
        };

        match self.admit(&head, &first).await {
            Ok(None) => {
                self.parts
                    .gateway
                    .call(Request::from_parts(head, incoming.into_body(&first)))
                    .await
            }
            Ok(Some(permit)) => {
                let body = until_denied(incoming.into_body(&first), permit.clone());
                let response = self
                    .parts
                    .gateway
                    .call(Request::from_parts(head, body))
                    .await?;
                Ok(response.map(|body| until_denied(body, permit)))
            }
            Err(AdmissionError::Undecided(status)) => Ok(tunnel::unsent(status).into_http()),
            Err(AdmissionError::Denied(reason)) => {
                metrics::counter!("causeway_flows_denied_total").increment(1);
                tracing::debug!(why = reason, "refused a flow to another datacenter");
                if let Frame::Open(_, target, _) = &first {
                    let address = self.address_of(&head.extensions);
                    let to = Meta::read(&head.headers).datacenter.unwrap_or_default();
                    audit::not_admitted(&self.parts.datacenter, address, &to, target, &reason);
                }
                if let (Frame::Resume(..), Some(datacenter)) =
                    (&first, Meta::read(&head.headers).datacenter)
                {
                    // Without a path from here the agent tries another gateway. No data passes in
                    // the meantime.
                    if !self.reset(&datacenter, &first).await {
                        return Ok(Reason::Unreachable.status(reason).into_http());
                    }
                }
                let mut refusal = BytesMut::new();
                Frame::Refuse(Refusal::Denied, reason.chars().take(500).collect())
                    .encode(&mut refusal);
                Ok(Response::new(Body::new(Full::new(refusal.freeze()))))
            }
        }
    }

    /// Decides on a flow. Returns the permission on which it depends, if it needs one.
    async fn admit(
        &self,
        head: &http::request::Parts,
        first: &Frame,
    ) -> Result<Option<Arc<Permit>>, AdmissionError> {
        let target = match first {
            Frame::Open(_, target, _) => Some(target),
            _ => None,
        };
        let address = self.address_of(&head.extensions);
        let members = self.parts.members.borrow().clone();
        let node = target.map(|target| target.from_node.as_str());
        self.parts
            .rules
            .check(address, node, &members)
            .map_err(|error| AdmissionError::Denied(error.to_string()))?;

        let Some(permits) = &self.permits else {
            return Ok(None);
        };
        let named = head
            .headers
            .get(tunnel::SERVICE)
            .map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        let Meta {
            datacenter, token, ..
        } = Meta::read(&head.headers);
        let service = target
            .map(|target| target.service.clone())
            .or(named)
            .filter(|name| !name.is_empty());
        let question = Question {
            token: token.unwrap_or_default().into(),
            datacenter: datacenter.unwrap_or_else(|| self.parts.datacenter.clone()),
            service: service.map_or_else(|| ANY_SERVICE.to_owned(), |name| name.to_lowercase()),
        };
        let undecided = |reason: Reason, text: &str| AdmissionError::Undecided(reason.status(text));
        let permit = permits
            .get(question)
            .ok_or_else(|| undecided(Reason::Overloaded, "too many tokens are in use"))?;
        match permit.verdict(VERDICT_TIMEOUT).await {
            Verdict::Allowed => Ok(Some(permit)),
            Verdict::Denied(reason) => Err(AdmissionError::Denied(format!(
                "{reason}; connections need service:read for the agent's DNS token \
                 (acl.tokens.dns, else acl.tokens.default, else the anonymous token)"
            ))),
            // A flow that was admitted once continues until there is an answer.
            Verdict::Pending | Verdict::Unanswered(_) if target.is_none() => Ok(Some(permit)),
            Verdict::Pending => Err(undecided(
                Reason::Unreachable,
                "the other datacenter has not checked the token yet",
            )),
            Verdict::Unanswered(status) => Err(AdmissionError::Undecided(status)),
        }
    }

    fn address_of(&self, extensions: &http::Extensions) -> IpAddr {
        let remote = extensions.get::<Peer>().and_then(|peer| peer.addr);
        remote
            .map_or(self.parts.address, |addr| addr.ip())
            .to_canonical()
    }

    /// Tells the service's end that a flow is over. Otherwise it would keep its connection to the
    /// service while it waits for the flow. Returns whether the other datacenter answered.
    async fn reset(&self, datacenter: &str, resume: &Frame) -> bool {
        let mut stream = TunnelStream::open(&self.parts.gateway, datacenter, ANY_SERVICE, resume);
        stream.send_now(&Frame::Reset);

        let mut has_answered = false;
        let confirmed = async {
            while let Ok(frame) = stream.incoming.next().await {
                has_answered = true;
                if matches!(frame, Frame::Reset | Frame::Refuse(..)) {
                    break;
                }
            }
        };
        let _ = timeout(RESET_TIMEOUT, confirmed).await;
        has_answered
    }
}

/// Ends a body when the permission is denied. The agent then tries to resume its flow, and learns
/// the reason.
fn until_denied(body: Body, permit: Arc<Permit>) -> Body {
    Body::new(StreamBody::new(
        BodyStream::new(body).take_until(Box::pin(permit.denied())),
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use causeway_proto::member::{Member, MemberStatus};
    use causeway_proto::meta::TOKEN;
    use causeway_proto::status::ExportsRequest;
    use http_body_util::BodyExt;
    use prost::Message;
    use tokio::sync::mpsc;

    use super::*;
    use crate::carrier::stream::outgoing;
    use crate::frame::{FlowId, Position, Target};

    /// The servers of dc2, where only the token `db` may read only the service `db`.
    #[derive(Default)]
    struct Servers {
        is_deleted: AtomicBool,
        is_down: AtomicBool,
        requests: AtomicUsize,
    }

    async fn answer(servers: Arc<Servers>, request: Request) -> Result<Response, TransportError> {
        servers.requests.fetch_add(1, Ordering::SeqCst);
        let meta = Meta::read(request.headers());
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let question = (
            meta.datacenter,
            meta.token,
            ExportsRequest::decode(&body[5..]).unwrap().readers_of,
        );
        if servers.is_down.load(Ordering::SeqCst) {
            return Ok(Reason::Unreachable.status("down").into_http());
        }
        if servers.is_deleted.load(Ordering::SeqCst)
            || question != (Some("dc2".into()), Some("db".into()), "db".into())
        {
            return Ok(Reason::Denied.status("Permission denied").into_http());
        }

        let mut response = Response::new(Body::new(Full::new(bytes::Bytes::from_static(&[0; 5]))));
        for (name, value) in [("content-type", "application/grpc"), ("grpc-status", "0")] {
            response
                .headers_mut()
                .insert(name, http::HeaderValue::from_static(value));
        }
        Ok(response)
    }

    /// The channel of a gateway whose far end accepts every flow, and reports the frames that it
    /// gets.
    fn gateway(servers: Arc<Servers>) -> (Channel, mpsc::UnboundedReceiver<Frame>) {
        let (report, frames) = mpsc::unbounded_channel();
        let far_end = Channel::from_fn(move |request: Request| {
            let (report, (out, body)) = (report.clone(), outgoing());
            let mut stream = TunnelStream {
                out,
                incoming: Incoming::from_body(request.into_body()),
            };
            tokio::spawn(async move {
                stream.send_now(&Frame::Accept(Position::default()));
                while let Ok(frame) = stream.incoming.next().await {
                    let _ = report.send(frame);
                }
            });
            async move { Ok(Response::new(body)) }
        });

        // What a member says of its release gives it no rights.
        let without_tags = Member {
            name: String::new(),
            addr: ([10, 0, 0, 1], 8301).into(),
            tags: Default::default(),
            status: MemberStatus::Alive,
        };
        let parts = AdmissionParts {
            gateway: far_end,
            tokens_checked_by: Some(Channel::from_fn(move |request| {
                answer(servers.clone(), request)
            })),
            rules: CallerRules::default(),
            datacenter: "dc1".to_owned(),
            address: [10, 0, 0, 1].into(),
            members: watch::channel(Arc::new(vec![without_tags])).1,
        };
        (
            admitting(parts, Tasks::new(), CancellationToken::new()),
            frames,
        )
    }

    /// Opens a stream that names `db` in its header, and returns it with the first answer. Without
    /// a token it has no such header either.
    async fn open(
        channel: &Channel,
        token: Option<&'static str>,
        first: &Frame,
    ) -> (TunnelStream, Option<Frame>) {
        let channel = channel.clone();
        let with_token = Channel::from_fn(move |mut request: Request| {
            let _ = match token {
                Some(token) => request
                    .headers_mut()
                    .insert(TOKEN, http::HeaderValue::from_static(token)),
                None => request.headers_mut().remove(tunnel::SERVICE),
            };
            let channel = channel.clone();
            async move { channel.call(request).await }
        });
        let mut stream = TunnelStream::open(&with_token, "dc2", "db", first);
        let answer = stream.incoming.next().await.ok();
        (stream, answer)
    }

    fn to(service: &str) -> Frame {
        Frame::Open(
            FlowId([1; 16]),
            Target {
                service: service.to_owned(),
                ..Target::default()
            },
            Position::default(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_flow_needs_a_token_that_may_read_its_service_for_as_long_as_it_lasts() {
        let servers = Arc::new(Servers::default());
        let (channel, mut frames) = gateway(servers.clone());
        let is_denied =
            |answer: &Option<Frame>| matches!(answer, Some(Frame::Refuse(Refusal::Denied, _)));
        for (token, service) in [
            (None, "db"),
            (Some("made-up"), "db"),
            (Some("db"), "web"),
            (None, ""),
        ] {
            assert!(
                is_denied(&open(&channel, token, &to(service)).await.1),
                "{token:?} to {service:?}"
            );
        }
        assert!(
            frames.try_recv().is_err(),
            "nothing reached the other datacenter"
        );

        let accepted = Some(Frame::Accept(Position::default()));
        let (mut running, answer) = open(&channel, Some("db"), &to("DB")).await;
        assert_eq!(answer, accepted);
        let requests = servers.requests.load(Ordering::SeqCst);
        assert_eq!(open(&channel, Some("db"), &to("db")).await.1, accepted);
        assert_eq!(
            servers.requests.load(Ordering::SeqCst),
            requests,
            "flows share the answer"
        );

        // No answer is no refusal, and no permission either.
        servers.is_down.store(true, Ordering::SeqCst);
        assert!(
            timeout(Duration::from_secs(120), running.incoming.next())
                .await
                .is_err(),
            "the flow goes on"
        );
        assert_eq!(open(&channel, Some("unknown"), &to("db")).await.1, None);

        servers.is_deleted.store(true, Ordering::SeqCst);
        servers.is_down.store(false, Ordering::SeqCst);
        assert!(
            timeout(Duration::from_secs(6), running.incoming.next())
                .await
                .unwrap()
                .is_err(),
            "the flow is cut"
        );
        let resume = Frame::Resume(FlowId([1; 16]), Position::default(), "db-1".to_owned());
        assert!(is_denied(&open(&channel, Some("db"), &resume).await.1));
        assert_eq!(
            std::iter::from_fn(|| frames.try_recv().ok()).last(),
            Some(Frame::Reset)
        );
    }
}
