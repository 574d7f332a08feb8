//! Tests of the Cisco IOS importer, with sample configurations and arbitrary input.

mod access_lists;
mod arbitrary_input;
mod differences;
mod every_configuration;
mod groups;
mod input_formats;
mod routers;
mod routers_command;
mod routers_semantics;
mod semantics;
mod support;
