//! A cluster that one user runs on the nodes of a job (decision 58).
//!
//! An *instance* has a directory on a shared file system. Each of its servers fills a *slot*, and has
//! an *agent* that owns its memory and follows the state in that directory.
//!
//! | module | job |
//! |---|---|
//! | `options`, `backing`, `hosts`, `sizes` | the options, and what follows from them |
//! | `state`, `directory`, `lock` | the files of an instance |
//! | `start`, `run`, `resize`, `end`, `status` | the life of an instance |
//! | `launch`, `process`, `programs` | starting agents through srun, ssh or mpirun |
//! | `agent`, `duty`, `server` | an agent, its decisions, and its `bbd` |
//! | `cluster`, `admin` | requests to the servers |
//! | `job` | the processes of an attached program |

pub mod admin;
pub mod agent;
mod backing;
mod cluster;
pub mod directory;
mod duty;
pub mod end;
pub mod hosts;
mod job;
pub mod launch;
pub mod lock;
pub mod options;
pub mod process;
pub mod programs;
pub mod resize;
pub mod run;
mod server;
pub mod sizes;
pub mod start;
pub mod state;
pub mod status;
