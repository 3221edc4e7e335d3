// The daemon's answers, as api/src/routes/cluster/overview.rs and node_queries.rs write them.

interface Cluster { Now: number; Problems: Problem[]; Services: Service[]; Nodes: ClusterNode[]; Networks: Network[]; Files: DataFile[]; Stacks?: Record<string, string> }
interface Problem { Kind: string; ObjectType: string; Object: string; ObjectID: string; Message: string; Hint: string; Cause: string; Diagnosis?: Diagnosis }
interface Diagnosis { Cause: string; Evidence: string[]; NextStep: { Text: string; Command: string[] } }
interface Explanation { Lines: string[]; Diagnoses?: (Diagnosis & { Object: string })[]; Details?: string[] }
interface Named { ID: string; Name: string }
interface Reason { Code: string; Message: string; Count: number }

interface Service extends Named {
  Stack: string; Image: string; Mode: string; Update: string;
  Replicas: number | null; Running: number; Desired: number; Completed: number | null;
  Stopped: boolean; HasPrevious: boolean; HasProblem?: boolean;
  Progress?: string; Phase?: string; AwaitsPromotion?: boolean; Asleep?: boolean; HasDelivery?: boolean;
  LastRun: number | null; NextRun: number | null;
  Reasons: Reason[]; Ports: number[]; PortLists?: Record<number, string>; Volumes: string[];
}

interface ClusterNode extends Named {
  Role: string; Reachable: boolean | null; State: string; Message: string; Since: number; Availability: string;
  Address: string; Site: string; Version: string; Cores: number; Memory: number; Labels: Record<string, string>;
  Tasks: number; Certificate: string; Conditions: { Code: number; Message: string }[];
}

interface PeerPath { PeerID: string; Peer: string; Path: string; Reason: string; RoundTripMs: number | null }

interface Network extends Named { Driver: string; Ingress: boolean; Encrypted: boolean; Subnets: string[]; Services: string[]; OtherUsers?: string[] }
interface DataFile extends Named { Kind: string; Updated: number; Driver?: string | null; Services?: string[]; Outdated?: string[]; OtherUsers?: string[] }
interface Task extends Named { Node: string | null; State: string; Active: boolean; AwaitsNode?: boolean; Since: number; Why: string; IsHistory?: boolean }
interface Version {
  Number: number; CreatedAt: string; Caller: string; Image: string; Changes: string; Failed: boolean; Outcome?: string;
}
interface Volumes { Nodes: Record<string, { Name: string; Created: number; InUse: boolean }[]>; Missing: string[] }
interface VolumeDetails {
  Name: string; Node: string; SizeBytes: number | null; Holder: string | null; CopyAgeMs: number | null; CsiDriver?: string;
  BackupTarget: string | null; BackupAgeMs: number | null; Kept: string | null; Status: string;
}

interface Stack { Name: string; Version: number; HasSource: boolean; Expires: string; RemovesVolumes: boolean; Git?: GitStatus }
interface GitStatus {
  Settings: { Url: string }; State: 'syncing' | 'synced' | 'failed' | 'paused';
  Commit: string; RejectedCommit: string; Error: string; Drift: Record<string, string>; Waiting?: string[]; Warnings?: string[];
}
interface StackFiles {
  Version: number; Deploy?: string; DeployedBy: string; IsFinished: boolean; IsModified: boolean; HasInputs?: boolean;
  Source: { Files: { Name: string; Content: string; IsIncluded: boolean }[]; Variables: string[]; EnvFiles: string[] };
}
interface StackDeploy {
  Number: number; CreatedAt: string; Caller: string; Action: 'deploy' | 'rollback'; RestoredFrom: number | null;
  Result: 'succeeded' | 'failed' | 'running' | 'unknown'; Changes: string[]; IsCurrent: boolean;
}
interface RollbackPreview {
  Version: number; To: number | null; HasFailed: boolean; Services: { Name: string; Changes: string[] }[]; Warnings: string[];
}
interface Token extends Named { Role: string; Stacks: string[]; Hosts: string[]; ExpiresAt: string; Quota?: { Tasks: number; MemoryBytes: number; CpuNanos: number; RequiresUserns?: boolean } }
interface SignInSession extends Named { Person: string; Rules: string[]; Expires: number }
interface AuditRecord { ID: string; Time: number; Class: string; Caller: string; Client: string; Action: string; Type: string; Object: string; Detail: string }
interface AuditTrail { Records: AuditRecord[]; HasMore: boolean; Warnings: string[] }
interface Webhook extends Named { Format: string; Origin: string; PeriodMs: number; Queued: number; LastSentAgeMs: number | null; Error: string }

interface WebRequest { ID: string; Time: string; Method: string; Host: string; Path: string; Status: number; Service: string; Reason: string }
interface WebRoute { Host: string; Path: string; Service: string; Target: string; Issuer: string; ExpiresAt: string; IsPending: boolean; Error: string }
interface WebTraffic { Requests: number; Errors: number; MedianMs: number | null; P99Ms: number | null }
interface WebStats { Names: Record<string, WebTraffic>; Missing: string[] }

type Load = [cores: number, memory: number, connections: number, traffic: number];
interface HostLoad { Processor: number; Memory: number; Disk: number }
interface Usage {
  Usage: { StepMs: number; LastMs: number; Points: (Load | null)[]; Services: Record<string, Load> };
  Hosts: Record<string, HostLoad>;
  Missing: string[];
}

interface ClusterEvent {
  Type: string; Action: string; timeNano: number; Actor: { ID: string; Attributes: Record<string, string> };
}

// The page's own.

interface VNode { tag: string; props: Record<string, any>; children: Child[] }
type Child = VNode | string | number | false | null | undefined | Child[];
interface Remote<T> { value?: T; error?: string; isDenied?: boolean; headers?: Headers; loadedAt?: number; waitingSince?: number }
interface Column<T> { head: string; cell: (row: T) => Child; class?: string }
interface Run { output: string; code: number | null; isUnknown?: boolean }
interface Inputs { input?: string; files?: { name: string; content: string }[]; variables?: Record<string, string>; keep?: { stack: string } }
/** A stack that Docker's CLI deployed has no record. */
interface StackRow extends Partial<Stack> { ID: string; Name: string; services: Service[]; health: string }
interface Session { token: string; title: string; prefix: string; name: string; role: string; stacks: string[] | null; viewed: string[] | null }
type Texts = Map<string, string>;
/** The editable parts of an object. `spec` is set if a change of status alone also raises the version. */
interface Snapshot<T> { value: T; version: number; texts: Texts; spec?: string; isByOther?: boolean; deploy?: string; isRunning?: boolean }
