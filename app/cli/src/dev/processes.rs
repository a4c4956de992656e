//! Starts and stops the processes of `causeway dev`. Each node has its own process and
//! configuration file, so that users can inspect, kill and restart it by hand.

use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use causeway_api::documents::agent::Member;
use causeway_node::END_WITH_STDIN;
use causeway_proto::member::MemberStatus;

use super::agent_api::get;
use super::hints;
use super::layout::{Layout, Node};
use super::progress::print_progress;
use crate::args::{Input, columns, print_out};

/// Timeout for the start of the federation.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Options from the flags.
pub struct Setup {
    datacenters: usize,
    data_dir: Option<PathBuf>,
    port_base: u16,
    http_port: u16,
    dns_port: u16,
    quiet: bool,
}

impl Setup {
    /// Reads the flags.
    pub fn read(input: &Input) -> Result<Self, String> {
        let number = |name: &str, default: u16, max: u16| -> Result<u16, String> {
            let Some(text) = input.value(name) else {
                return Ok(default);
            };
            let n = text.parse().ok().filter(|n| (1..=max).contains(n));
            n.ok_or_else(|| {
                format!("flag -{name} is {text:?}; it must be a number from 1 to {max}")
            })
        };
        Ok(Self {
            datacenters: usize::from(number("datacenters", 2, 9)?),
            data_dir: input.value("data-dir").map(PathBuf::from),
            port_base: number("port-base", 21_000, 60_000)?,
            http_port: number("http-port", 8500, 65_000)?,
            dns_port: number("dns-port", 8600, 65_000)?,
            quiet: input.bool("quiet"),
        })
    }
}

/// Runs until Ctrl-C.
pub fn main(setup: Setup) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("==> cannot start: {e}");
            return ExitCode::FAILURE;
        }
    };
    let (dir, temporary) = match &setup.data_dir {
        Some(dir) => (
            std::path::absolute(dir).unwrap_or_else(|_| dir.clone()),
            false,
        ),
        None => (
            std::env::temp_dir().join(format!("causeway-dev-{}", std::process::id())),
            true,
        ),
    };
    let outcome = runtime.block_on(run(&setup, dir.clone(), temporary));
    runtime.shutdown_timeout(Duration::from_secs(1));
    if temporary && outcome.is_ok() {
        let _ = std::fs::remove_dir_all(&dir);
    }
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("==> {e}");
            ExitCode::FAILURE
        }
    }
}

/// Process of a node.
struct Running {
    node: Node,
    child: tokio::process::Child,
    gone: bool,
}

async fn run(setup: &Setup, dir: PathBuf, temporary: bool) -> Result<(), String> {
    let began = Instant::now();
    let layout = Layout::make(
        setup.datacenters,
        &dir,
        setup.port_base,
        setup.http_port,
        setup.dns_port,
    )?;
    for node in layout.nodes() {
        node.check_ports()?;
    }
    layout.write()?;
    let retention = if temporary {
        "removed at the end; -data-dir keeps it"
    } else {
        "kept"
    };
    print_progress(
        began,
        "dev",
        &format!("state in {} ({retention})", dir.display()),
    );

    let mut running = Vec::new();
    for node in layout.nodes() {
        running.push(start(node)?);
    }
    print_progress(
        began,
        "dev",
        &format!(
            "{} processes started: per datacenter 3 servers, 1 gateway, 1 agent",
            running.len()
        ),
    );

    let mut interrupt = Box::pin(interrupted());
    let up = tokio::select! {
        up = wait_until_ready(&layout, &mut running, began) => up,
        () = &mut interrupt => {
            stop(running).await;
            return Ok(());
        }
    };
    if let Err(e) = up {
        stop(running).await;
        return Err(e);
    }
    let samples = super::samples::register(&layout).await?;
    let count = samples.count;
    print_progress(
        began,
        "dev",
        &format!("{count} sample services registered in each: web (2 instances), db, cache"),
    );
    print_hints(&layout, &running, samples.web);

    let mut watchers = tokio::task::JoinSet::new();
    if !setup.quiet {
        for datacenter in &layout.datacenters {
            watchers.spawn(super::health::health(
                datacenter.name.clone(),
                datacenter.agent().http,
                began,
            ));
        }
    }
    let mut tick = tokio::time::interval(Duration::from_millis(250));
    loop {
        tokio::select! {
            () = &mut interrupt => break,
            _ = tick.tick() => report_ends(&mut running, began),
        }
    }
    watchers.shutdown().await;
    print_progress(began, "dev", "stopping");
    stop(running).await;
    print_progress(began, "dev", "all processes ended");
    Ok(())
}

fn start(node: &Node) -> Result<Running, String> {
    let exe =
        std::env::current_exe().map_err(|e| format!("cannot find the causeway executable: {e}"))?;
    let log_path = node.dir.join("log");
    let log =
        std::fs::File::create(&log_path).map_err(|e| format!("{}: {e}", log_path.display()))?;
    let errors = log
        .try_clone()
        .map_err(|e| format!("{}: {e}", log_path.display()))?;
    let child = tokio::process::Command::new(exe)
        .arg("agent")
        .arg("-config-file")
        .arg(node.config_path())
        .env(END_WITH_STDIN, "1")
        .stdin(Stdio::piped())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| format!("{} cannot be started: {e}", node.name))?;
    Ok(Running {
        node: node.clone(),
        child,
        gone: false,
    })
}

/// Waits for leaders, members and links, and prints the progress.
async fn wait_until_ready(
    layout: &Layout,
    running: &mut [Running],
    began: Instant,
) -> Result<(), String> {
    let mut lead = vec![false; layout.datacenters.len()];
    let mut joined = lead.clone();
    let mut linked = lead.clone();

    while !linked.iter().all(|done| *done) {
        if began.elapsed() > START_TIMEOUT {
            return Err(format!(
                "not up after {} s; the log of each node lies beside its state",
                START_TIMEOUT.as_secs()
            ));
        }
        for r in running.iter_mut() {
            if let Ok(Some(status)) = r.child.try_wait() {
                let log = std::fs::read_to_string(r.node.dir.join("log")).unwrap_or_default();
                let last = log
                    .lines()
                    .rev()
                    .find(|l| !l.trim().is_empty())
                    .unwrap_or("nothing in its log")
                    .to_owned();
                return Err(format!(
                    "{} ended at its start ({status}): {last}",
                    r.node.name
                ));
            }
        }

        for (i, datacenter) in layout.datacenters.iter().enumerate() {
            let agent = datacenter.agent().http;
            if !lead[i]
                && let Ok(answer) = get(agent, "/v1/status/leader").await
                && let Some(addr) =
                    Some(answer.document::<String>()).filter(|addr| !addr.is_empty())
            {
                let port = addr
                    .rsplit_once(':')
                    .and_then(|(_, p)| p.parse::<u16>().ok());
                let name = datacenter
                    .nodes
                    .iter()
                    .find(|n| Some(n.rpc) == port)
                    .map_or(addr.as_str(), |n| n.name.as_str());
                lead[i] = true;
                print_progress(began, &datacenter.name, &format!("leader elected: {name}"));
            }
            if !joined[i]
                && let Ok(answer) = get(agent, "/v1/agent/members").await
            {
                let members: Vec<Member> = answer.document();
                let alive = members
                    .iter()
                    .filter(|member| member.status() == Some(MemberStatus::Alive))
                    .count();
                if alive >= datacenter.nodes.len() {
                    joined[i] = true;
                    print_progress(began, &datacenter.name, &format!("{alive} members joined"));
                }
            }
            if lead[i] && !linked[i] {
                let mut all = true;
                for other in layout
                    .datacenters
                    .iter()
                    .filter(|s| s.name != datacenter.name)
                {
                    let path = format!("/v1/catalog/nodes?dc={}", other.name);
                    all &= get(agent, &path).await.is_ok_and(|a| a.code == 200);
                }
                if all && joined[i] {
                    linked[i] = true;
                    let others = layout.datacenters.len() - 1;
                    if others > 0 {
                        print_progress(
                            began,
                            &datacenter.name,
                            &format!(
                                "linked with {others} other datacenter{}",
                                if others == 1 { "" } else { "s" }
                            ),
                        );
                    }
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

fn print_hints(layout: &Layout, running: &[Running], web: u16) {
    let mut text = hints::examples(layout, web);
    let mut rows = vec![
        ["Process", "PID", "HTTP", "DNS", "Log"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for r in running {
        let pid = r.child.id().map(|p| p.to_string()).unwrap_or_default();
        let dns = if r.node.dns > 0 {
            r.node.dns.to_string()
        } else {
            "-".into()
        };
        let log = r.node.dir.join("log").display().to_string();
        rows.push(vec![
            r.node.name.clone(),
            pid,
            r.node.http.to_string(),
            dns,
            log,
        ]);
    }
    text.push_str(&columns(&rows));
    text.push_str("\nkill -9 any of them and ask again. Ctrl-C ends all.\n\n");
    print_out(&text);
}

fn report_ends(running: &mut [Running], began: Instant) {
    for r in running {
        if r.gone {
            continue;
        }
        if let Ok(Some(status)) = r.child.try_wait() {
            r.gone = true;
            print_progress(
                began,
                &r.node.datacenter,
                &format!(
                    "{} ended ({status}); start it again: {} agent -config-file {}",
                    r.node.name,
                    hints::program(),
                    hints::quoted(&r.node.config_path())
                ),
            );
        }
    }
}

/// Closes the children's standard input, which stops them, and kills those that are still running
/// after 5 s.
async fn stop(running: Vec<Running>) {
    let mut set = tokio::task::JoinSet::new();
    for mut r in running {
        drop(r.child.stdin.take());
        set.spawn(async move {
            if tokio::time::timeout(Duration::from_secs(5), r.child.wait())
                .await
                .is_err()
            {
                let _ = r.child.kill().await;
            }
        });
    }
    while set.join_next().await.is_some() {}
}

async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut int), Ok(mut term)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    ) else {
        let _ = tokio::signal::ctrl_c().await;
        return;
    };
    tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
}
