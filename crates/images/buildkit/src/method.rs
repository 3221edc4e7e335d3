//! The paths of BuildKit's gRPC methods, and the names of their metadata.

pub(crate) const SOLVE: &str = "/moby.buildkit.v1.Control/Solve";
pub(crate) const STATUS: &str = "/moby.buildkit.v1.Control/Status";
pub(crate) const SESSION: &str = "/moby.buildkit.v1.Control/Session";
pub(crate) const WORKERS: &str = "/moby.buildkit.v1.Control/ListWorkers";
pub(crate) const INFO: &str = "/moby.buildkit.v1.Control/Info";
pub(crate) const USAGE: &str = "/moby.buildkit.v1.Control/DiskUsage";
pub(crate) const PRUNE: &str = "/moby.buildkit.v1.Control/Prune";
pub(crate) const PING: &str = "/moby.buildkit.v1.frontend.LLBBridge/Ping";
pub(crate) const BRIDGE_SOLVE: &str = "/moby.buildkit.v1.frontend.LLBBridge/Solve";
pub(crate) const RETURN: &str = "/moby.buildkit.v1.frontend.LLBBridge/Return";
pub(crate) const EVALUATE: &str = "/moby.buildkit.v1.frontend.LLBBridge/Evaluate";
pub(crate) const STAT_FILE: &str = "/moby.buildkit.v1.frontend.LLBBridge/StatFile";
pub(crate) const READ_FILE: &str = "/moby.buildkit.v1.frontend.LLBBridge/ReadFile";
pub(crate) const READ_DIR: &str = "/moby.buildkit.v1.frontend.LLBBridge/ReadDir";
pub(crate) const FILES_IN: &str = "/moby.filesync.v1.FileSync/DiffCopy";
pub(crate) const FILES_OUT: &str = "/moby.filesync.v1.FileSend/DiffCopy";
pub(crate) const CREDENTIALS: &str = "/moby.filesync.v1.Auth/Credentials";
pub(crate) const SECRET: &str = "/moby.buildkit.secrets.v1.Secrets/GetSecret";
pub(crate) const CHECK_AGENT: &str = "/moby.sshforward.v1.SSH/CheckAgent";
pub(crate) const FORWARD_AGENT: &str = "/moby.sshforward.v1.SSH/ForwardAgent";
pub(crate) const READ_CONTENT: &str = "/containerd.services.content.v1.Content/Read";
pub(crate) const WRITE_CONTENT: &str = "/containerd.services.content.v1.Content/Write";
pub(crate) const UPLOAD: &str = "/moby.upload.v1.Upload/Pull";
pub(crate) const POLICY: &str =
    "/moby.buildkit.v1.sourcepolicy.policysession.PolicyVerifier/CheckPolicy";

pub(crate) const BUILD_ID: &str = "buildkit-controlapi-buildid";
pub(crate) const CHANNEL_ID: &str = "x-docker-expose-session-uuid";
pub(crate) const SHARED_KEY: &str = "x-docker-expose-session-sharedkey";
pub(crate) const DIRECTORY: &str = "dir-name";
pub(crate) const FOLLOW: &str = "followpaths";
pub(crate) const EXCLUDE: &str = "exclude-patterns";
pub(crate) const EXPORTER: &str = "buildkit-attachable-exporter-id";
pub(crate) const STORE: &str = "buildkit-attachable-store-id";
pub(crate) const AGENT_ID: &str = "buildkit.ssh.id";

/// The beginning of the URL of a context that the client sends as one stream.
pub(crate) const UPLOAD_URL: &str = "http://buildkit-session";
