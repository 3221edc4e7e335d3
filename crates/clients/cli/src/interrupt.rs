//! Turns Ctrl-C and SIGTERM into an error, for commands that have to clean up or say what remains.

use tokio::signal::unix::{SignalKind, signal};

use crate::error::{CliError, ExitKind};

/// Runs `work` until a signal arrives. A CI system cancels a job with SIGTERM. From here on,
/// neither signal ends the process by itself.
pub(crate) async fn interruptible<T>(
    work: impl Future<Output = Result<T, CliError>>,
    hint: &str,
) -> Result<T, CliError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let status = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => 130,
        _ = terminate.recv() => 143,
        result = Box::pin(work) => return result,
    };

    let error = CliError { exit: ExitKind::Program(status), ..CliError::failed("interrupted") };
    Err(error.hint(hint))
}
