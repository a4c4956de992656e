//! `/v1/agent/monitor`: follows the log at a level of its own.

use crate::call::Call;
use crate::call::backend::LogLevel;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

pub(crate) fn follow(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    let name = call.params.get("loglevel");
    let level = match name.to_ascii_uppercase().as_str() {
        "TRACE" => LogLevel::Trace,
        "DEBUG" => LogLevel::Debug,
        "" | "INFO" => LogLevel::Info,
        "WARN" => LogLevel::Warn,
        "ERR" | "ERROR" => LogLevel::Error,
        _ => {
            return Err(Failure::bad(format!(
                "Bad request: Unknown log level: {name}"
            )));
        }
    };
    let Some(follow) = &call.ctx.monitor else {
        return Err(Failure::internal("this agent's log cannot be followed"));
    };
    match follow(level, call.params.has("logjson")) {
        Some(lines) => Ok(Reply {
            until: call.revoked()?,
            ..Reply::lines(lines)
        }),
        None => Err(Failure::new(
            http::StatusCode::TOO_MANY_REQUESTS,
            "too many clients follow the log of this agent; stop one of them",
        )),
    }
}
