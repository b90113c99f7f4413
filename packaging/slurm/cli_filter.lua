-- Turns the --ADM_ options of sbatch, which spank.c collects, into directives for burst_buffer.lua.
-- See docs/admin/slurm.md.

local BBCTL = "@PREFIX@/bin/bbctl"

local function quoted(text)
    return "'" .. text:gsub("'", "'\\''") .. "'"
end

local function refuse(reasons)
    for reason in reasons:gmatch("[^\n]+") do
        slurm.log_error("%s", reason)
    end
    return slurm.ERROR
end

function slurm_cli_pre_submit(options, component)
    if options.type == "srun" or not os.getenv("BB_ADM_OPTIONS") then
        return slurm.SUCCESS
    elseif options.type ~= "sbatch" or component > 0 then
        return refuse("the ADM_ options need sbatch, and a job that is not heterogeneous")
    end
    -- Without --nodes, Slurm shows the range 1-0.
    local nodes = (options.nodes or ""):match("%d+$") or "0"
    local command = quoted(BBCTL) .. " slurm options --nodes=" .. nodes
        .. " --directory=" .. quoted(options.chdir or ".")
    -- In Lua 5.1, close() does not return the exit status.
    local pipe = assert(io.popen(command .. ' 2>&1; echo "=$?"'))
    local output, status = (pipe:read("*a") or ""):match("^(.*)=(%d+)\n$")
    pipe:close()
    if status ~= "0" then
        return refuse(output or "bbctl was killed")
    end
    options.bb = output .. (options.bb or "")
    return slurm.SUCCESS
end

local function succeed()
    return slurm.SUCCESS
end

slurm_cli_setup_defaults = succeed
slurm_cli_post_submit = succeed
