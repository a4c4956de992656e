//! Sends metrics to collectors once an interval: StatsD, Statsite and DogStatsD.
//!
//! A counter has its increase in the interval; a timer the mean, with a sampling rate that makes
//! the receiver count all samples. Consul sends each event separately, which costs a packet for
//! every few calls.

use std::fmt::Write as _;
use std::time::Duration;

use causeway_agent::metrics::{Kind, Measurement};
use causeway_config::options::{ConfigError, Def, Settings, table as t};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, lookup_host};

/// Maximum datagram size, which fits an Ethernet frame, as in Consul.
const MAX_DATAGRAM_BYTES: usize = 1400;
/// Prefix of addresses of UNIX sockets.
const UNIX_PREFIX: &str = "unix://";
/// Timeout for one collector.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Format of lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    /// Label values appended to the name.
    Plain,
    /// Labels as tags, names without the host.
    Tags,
}

/// The configured collectors.
#[derive(Debug, Clone, Default)]
pub struct Sinks {
    statsd: Option<String>,
    statsite: Option<String>,
    dogstatsd: Option<String>,
    tags: Vec<String>,
}

impl Sinks {
    /// Whether any collector is configured.
    pub(crate) fn exist(&self) -> bool {
        self.statsd.is_some() || self.statsite.is_some() || self.dogstatsd.is_some()
    }

    /// Reads and validates the configuration.
    pub fn of(s: &Settings) -> Result<Self, ConfigError> {
        let named = |text: &str| {
            text.rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        let address = |def: &Def| match s.optional_string(def) {
            Some(text) if !named(&text) => {
                Err(s.error(def, format!("is {text:?}; write host:port")))
            }
            text => Ok(text),
        };
        let dogstatsd = match s.optional_string(&t::TELEMETRY_DOGSTATSD_ADDR) {
            Some(text)
                if text
                    .strip_prefix(UNIX_PREFIX)
                    .is_some_and(|path| path.starts_with('/')) =>
            {
                Some(text)
            }
            Some(text) if !named(&text) => {
                let text = format!("is {text:?}; write host:port or unix:///path");
                return Err(s.error(&t::TELEMETRY_DOGSTATSD_ADDR, text));
            }
            text => text,
        };

        Ok(Self {
            statsd: address(&t::TELEMETRY_STATSD_ADDRESS)?,
            statsite: address(&t::TELEMETRY_STATSITE_ADDRESS)?,
            dogstatsd,
            tags: s.list(&t::TELEMETRY_DOGSTATSD_TAGS),
        })
    }

    /// Sends an interval. Errors are logged at DEBUG and delay it only up to the timeout.
    pub async fn send(&self, measured: &[Measurement]) {
        let plain = || lines(measured, Style::Plain, &[]);
        if let Some(to) = &self.statsd {
            send_logged("telemetry.statsd_address", to, send_datagrams(to, &plain())).await;
        }
        if let Some(to) = &self.dogstatsd {
            send_logged(
                "telemetry.dogstatsd_addr",
                to,
                send_datagrams(to, &lines(measured, Style::Tags, &self.tags)),
            )
            .await;
        }
        if let Some(to) = &self.statsite {
            send_logged(
                "telemetry.statsite_address",
                to,
                send_stream(to, plain().concat()),
            )
            .await;
        }
    }
}

async fn send_logged(key: &str, to: &str, sent: impl Future<Output = std::io::Result<()>>) {
    match tokio::time::timeout(SEND_TIMEOUT, sent).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(key, to, %error, "cannot send metrics"),
        Err(_) => tracing::debug!(key, to, "sending metrics timed out"),
    }
}

async fn send_datagrams(to: &str, lines: &[String]) -> std::io::Result<()> {
    if let Some(path) = to.strip_prefix(UNIX_PREFIX) {
        let socket = UnixDatagram::unbound()?;
        for packet in packets(lines) {
            socket.send_to(packet.as_bytes(), path).await?;
        }
        return Ok(());
    }
    let to = lookup_host(to)
        .await?
        .next()
        .ok_or(std::io::ErrorKind::NotFound)?;
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    for packet in packets(lines) {
        socket.send_to(packet.as_bytes(), to).await?;
    }
    Ok(())
}

async fn send_stream(to: &str, text: String) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(text.as_bytes()).await?;
    stream.shutdown().await
}

/// Packs lines into datagrams.
fn packets(lines: &[String]) -> Vec<String> {
    let mut packets: Vec<String> = Vec::new();
    for line in lines {
        match packets.last_mut() {
            Some(last) if last.len() + line.len() <= MAX_DATAGRAM_BYTES => last.push_str(line),
            _ => packets.push(line.clone()),
        }
    }
    packets
}

/// Replaces characters that are invalid in names, as Consul does.
fn clean(name: &str) -> String {
    name.chars()
        .map(|c| {
            if matches!(c, ':' | ' ' | '|' | '\n') {
                '_'
            } else {
                c
            }
        })
        .collect()
}

/// Replaces characters that would end a tag's value, and start another tag or metric.
fn tag(value: &str) -> String {
    let ends = |c: char| matches!(c, ':' | ',' | '|' | '#') || c.is_control();
    value
        .chars()
        .map(|c| if ends(c) { '_' } else { c })
        .collect()
}

fn lines(measured: &[Measurement], style: Style, tags: &[String]) -> Vec<String> {
    measured.iter().map(|one| line(one, style, tags)).collect()
}

#[allow(clippy::cast_precision_loss, reason = "a mean needs no more")]
fn line(one: &Measurement, style: Style, tags: &[String]) -> String {
    let mut name = if style == Style::Tags {
        one.plain.clone()
    } else {
        one.name.clone()
    };
    // Timers are sent in milliseconds; Consul's own already are.
    let seconds = one.kind == Kind::Sample && name.ends_with("_seconds");
    if seconds {
        name.truncate(name.len() - "_seconds".len());
        name.push_str("_ms");
    }

    if style == Style::Plain {
        one.labels
            .values()
            .for_each(|value| name.push_str(&format!(".{value}")));
    }
    let mut line = clean(&name);
    // StatsD reads a signed gauge as a change, so a negative value must follow a reset to zero.
    // DogStatsD has no such changes.
    if one.kind == Kind::Gauge && one.sum < 0.0 && style == Style::Plain {
        line = format!("{line}:0|g\n{line}");
    }

    let _ = match one.kind {
        Kind::Gauge => write!(line, ":{:.6}|g", one.sum),
        Kind::Counter if style == Style::Tags => write!(line, ":{:.0}|c", one.sum),
        Kind::Counter => write!(line, ":{:.6}|c", one.sum),
        Kind::Sample => {
            let mean = one.sum / one.count.max(1) as f64 * if seconds { 1e3 } else { 1.0 };
            let rate = if one.count > 1 {
                format!("|@{:.9}", 1.0 / one.count as f64)
            } else {
                String::new()
            };
            write!(line, ":{mean:.6}|ms{rate}")
        }
    };

    if style == Style::Tags {
        let own = one
            .labels
            .iter()
            .map(|(name, value)| format!("{name}:{}", tag(value)));
        let all: Vec<String> = own.chain(tags.iter().cloned()).collect();
        if !all.is_empty() {
            let _ = write!(line, "|#{}", all.join(","));
        }
    }

    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use causeway_agent::metrics::Metrics;
    use causeway_agent::metrics::names::MetricNames;
    use causeway_util::series::{Sample, Summary, Value};

    use super::*;

    fn measured() -> Vec<Measurement> {
        let durations = Value::Summary(Box::new(Summary {
            count: 5,
            sum: 0.5,
            quantiles: Vec::new(),
        }));
        let samples = vec![
            Sample::new("consul_raft_apply", &[], Value::Counter(3)),
            Sample::new("consul_raft_last_index", &[], Value::Gauge(7.0)),
            Sample::new("causeway_x_seconds", &[("a", "b c")], durations),
        ];
        let naming = MetricNames {
            host: "h".into(),
            ..MetricNames::default()
        };
        Metrics::new(Arc::new(move || samples.clone()), naming, 0)
            .last_interval()
            .0
    }

    #[test]
    fn lines_are_consuls() {
        assert_eq!(
            lines(&measured(), Style::Plain, &[]),
            [
                "consul.h.raft.last_index:7.000000|g\n",
                "consul.raft.apply:3.000000|c\n",
                "causeway_x_ms.b_c:100.000000|ms|@0.200000000\n"
            ]
        );
        assert_eq!(
            lines(&measured(), Style::Tags, &["e:f".into()]),
            [
                "consul.raft.last_index:7.000000|g|#e:f\n",
                "consul.raft.apply:3|c|#e:f\n",
                "causeway_x_ms:100.000000|ms|@0.200000000|#a:b c,e:f\n"
            ]
        );
    }

    #[test]
    fn gauges_below_zero_are_values_and_no_changes() {
        let skew = |style| {
            let read = || vec![Sample::new("causeway_skew", &[], Value::Gauge(-1.5))];
            let naming = MetricNames {
                host: String::new(),
                ..MetricNames::default()
            };
            lines(
                &Metrics::new(Arc::new(read), naming, 0).last_interval().0,
                style,
                &[],
            )
        };
        assert_eq!(
            skew(Style::Plain),
            ["causeway_skew:0|g\ncauseway_skew:-1.500000|g\n"]
        );
        assert_eq!(skew(Style::Tags), ["causeway_skew:-1.500000|g\n"]);
    }

    #[tokio::test]
    async fn a_collector_on_this_machine_gets_them_by_its_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dsd.socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        let sink_at = |address: &str| {
            let mut settings = Settings::default();
            settings
                .set_flag(&t::TELEMETRY_DOGSTATSD_ADDR, address)
                .unwrap();
            Sinks::of(&settings).map_err(|e| e.to_string())
        };
        sink_at(&format!("unix://{}", path.display()))
            .unwrap()
            .send(&measured())
            .await;
        let mut packet = [0; 2048];
        let length = tokio::time::timeout(Duration::from_secs(60), socket.recv(&mut packet))
            .await
            .unwrap()
            .unwrap();
        assert!(packet[..length].starts_with(b"consul.raft.last_index:7.000000|g\n"));
        assert!(
            sink_at("nowhere")
                .unwrap_err()
                .ends_with("is \"nowhere\"; write host:port or unix:///path")
        );
    }

    #[test]
    fn values_of_labels_make_no_tags() {
        let mut one = measured().remove(0);
        one.labels = [(
            "from".to_owned(),
            "a|c|#host:evil,env:prod\nb:1|c".to_owned(),
        )]
        .into();
        let line = line(&one, Style::Tags, &[]);
        assert!(
            line.ends_with("|#from:a_c__host_evil_env_prod_b_1_c\n"),
            "{line}"
        );
    }

    #[test]
    fn datagrams_are_full_and_no_fuller() {
        let lines: Vec<String> = (0..100)
            .map(|n| format!("consul.raft.apply.number.{n:04}:1.000000|c\n"))
            .collect();
        let packets = packets(&lines);
        let fewest = lines.concat().len().div_ceil(MAX_DATAGRAM_BYTES);
        assert!(
            packets.iter().all(|p| p.len() <= MAX_DATAGRAM_BYTES) && packets.len() <= fewest + 1,
            "{}",
            packets.len()
        );
        assert_eq!(packets.concat(), lines.concat());
    }

    #[tokio::test]
    async fn a_collector_gets_them() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let sinks = Sinks {
            statsd: Some(socket.local_addr().unwrap().to_string()),
            ..Sinks::default()
        };
        sinks.send(&measured()).await;
        let mut packet = [0; 2048];
        let length = tokio::time::timeout(Duration::from_secs(60), socket.recv(&mut packet))
            .await
            .unwrap()
            .unwrap();
        assert!(packet[..length].starts_with(b"consul.h.raft.last_index:7.000000|g\n"));
    }
}
