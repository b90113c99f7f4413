//! Tests of the cluster map, its commands and its planners.

mod commands;
mod common;
mod diagnose;
mod domains;
mod eject;
mod events;
mod failure_detector;
mod former_replicas;
mod impairment;
mod keeps;
mod placement;
mod planner;
mod quotas;
mod rails;
mod trees;
