-- Slurm is built with Lua 5.1 to 5.4, and calls the global functions slurm_bb_*.
std = "min"
max_line_length = 110
read_globals = { "slurm" }
globals = {}
for hook in ([[job_process pools setup data_in test_data_in real_size paths pre_run post_run
               data_out test_data_out job_teardown get_status]]):gmatch("%S+") do
    globals[#globals + 1] = "slurm_bb_" .. hook
end
for hook in ("setup_defaults pre_submit post_submit"):gmatch("%S+") do
    globals[#globals + 1] = "slurm_cli_" .. hook
end
files["tests"] = { globals = { "slurm" } }
