//! The program `bench`: one run that measures Burstbay, what users have, and what the machine allows,
//! in turns. The data path of a run: `options`, `systems` (started), `rounds` (measured into
//! `sample`s, judged by `honesty`), `shares` and `goals` (computed), `table`, `report` and `plot`.

mod callgrind;
pub mod clock;
mod cluster;
mod core_time;
mod gluster;
mod goals;
mod histogram;
mod instructions;
mod load;
mod options;
mod output;
mod plot;
mod profile;
mod reference_run;
mod regression;
mod report;
mod rounds;
mod run;
mod sample;
mod shares;
pub mod statistic;
mod stores;
mod system;
mod systems;
mod table;
mod validation;
mod workdir;
mod workloads;

pub use options::Options;
pub use run::run;
