mod commands;
mod data_dir;
mod history_db;
mod log;
mod state;
mod state_writer;
