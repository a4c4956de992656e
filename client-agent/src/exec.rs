//! Remote execution on the agent. An event refers to a job, which is a key in the KV store, and its
//! results are written beside it. The job's session holds each key, so once the client has ended
//! it, no more is written and the process is killed. The keys are Consul's: `PREFIX/SESSION/job`,
//! and for each node `NODE/ack`, `NODE/out/00000` and so on, `NODE/exit`.
//!
//! Off unless the configuration sets `disable_remote_exec = false`, since it lets anyone who may
//! write keys and fire events run programs as the agent's user. The client is the command `exec`.

mod output;
mod runner;

use causeway_api::exec_job::ExecJobError;
pub use runner::{Dependencies, serve};

/// Why a job failed.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error("cannot decode the job in the event's payload: {0}")]
    Payload(ExecJobError),
    #[error("no job at {0}; it was cancelled, or this agent reads the keys of another datacenter")]
    Missing(String),
    #[error("the job at {key} cannot be read: {reason}")]
    Garbled { key: String, reason: ExecJobError },
    #[error("key {key} cannot be {what}: {reason}")]
    Store {
        key: String,
        what: &'static str,
        reason: String,
    },
    #[error("key {0} was not written: the job's session has ended")]
    Over(String),
    #[error("{what}: {source}")]
    Start {
        what: String,
        source: std::io::Error,
    },
}

#[cfg(test)]
mod tests {
    use causeway_api::exec_job::{Call, join};

    #[test]
    fn keys_are_joined_as_go_does() {
        for (parts, joined) in [
            (vec!["lk", ".lock"], "lk/.lock"),
            (vec!["a//b/", "c"], "a/b/c"),
            (vec!["", ".lock"], ".lock"),
            (vec!["a/../b", "./c"], "b/c"),
            (vec!["/a", "b"], "/a/b"),
        ] {
            assert_eq!(join(&parts), joined, "{parts:?}");
        }
    }

    #[test]
    fn keys_of_a_call() {
        let call = Call {
            prefix: "_rexec".into(),
            session: "s".into(),
        };
        assert_eq!(
            (
                call.job_key().as_str(),
                call.node_key("n1", "out/00000").as_str()
            ),
            ("_rexec/s/job", "_rexec/s/n1/out/00000")
        );
    }
}
