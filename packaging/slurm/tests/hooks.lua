-- Runs the hooks of burst_buffer.lua without Slurm: lua5.1 tests/hooks.lua, in packaging/slurm.

slurm = { SUCCESS = 0, ERROR = -1, log_info = function() end }
dofile("burst_buffer.lua")

local function submit(script)
    local path = os.tmpname()
    local file = assert(io.open(path, "w"))
    assert(file:write(script))
    file:close()
    local status, message = slurm_bb_job_process(path)
    os.remove(path)
    return status, message or ""
end

-- A stand-in for `controller.sh scratch` and `teardown`, which records its arguments.
local popen = io.popen
local calls = {}
io.popen = function(command) -- luacheck: ignore
    local arguments = command:match("controller.sh' (scratch [^>]*) 2>")
        or command:match("' (teardown [^>]*) 2>")
    calls[#calls + 1] = arguments
    return popen(arguments and "echo /bb/job-7; echo =0" or command)
end

local count = 0
for case in io.lines("tests/directives.txt") do
    local verdict, script = case:match("^([^-].-) *|(.*)$")
    if verdict then
        local status, message = submit((script:gsub("<LF>", "\n")))
        local is_rejected = status == slurm.ERROR and message:find(verdict:gsub("^%? ", ""), 1, true)
        assert(verdict == "ok" and status == slurm.SUCCESS or is_rejected, case .. ": " .. message)
        count = count + 1
    end
end
assert(count > 20, "tests/directives.txt has too few cases")

local _, message = submit("#!/bin/sh\n#BB_LUA IN\n\n#BB_LUA IN a\n#BB_LUA DISCARD a/../\n")
assert(message:find("^line 2: [^\n]*\nline 5: cannot discard[^\n]*$"), message)

_, message = submit(("#BB_LUA IN\n"):rep(50))
assert(message:find("\nline 20: [^\n]*\nand 30 more$"), message)

-- The prefix is not filled in, so the script is missing.
local status, reason = slurm_bb_data_in("7")
assert(status == slurm.ERROR and reason:find("controller.sh"), reason)
assert(select("#", slurm_bb_data_out("7")) == 2 and slurm_bb_get_status() == slurm.SUCCESS)

-- Only a job with ADM_ directives is checked by a command, and is marked for the task hooks.
local function variables(script)
    local path, variables_path = os.tmpname(), os.tmpname()
    local file = assert(io.open(path, "w"))
    assert(file:write(script))
    file:close()
    assert(slurm_bb_paths("7", path, variables_path) == slurm.SUCCESS)
    local text = assert(io.open(variables_path)):read("*a")
    os.remove(path)
    os.remove(variables_path)
    return text
end
for _, directive in ipairs({ "ADM_input n[1-2][t]:/a b:/c", "--adm_adhoc_nodes=2" }) do
    local script = "#!/bin/sh\r\n\r\n#BB_LUA IN a\n#BB_LUA " .. directive .. "\ntrue\n"
    status, reason = submit(script)
    assert(status == slurm.ERROR and reason:find("controller.sh"), reason)
    assert(variables(script) == "BB_ADM_JOB=7\nSLURM_STEP_ID=\n")
end
assert(variables("#BB_LUA IN ADM_input\nsbatch <<E\n#BB_LUA ADM_adhoc_nodes 1\nE\n") == "")

-- Only a job with SCRATCH gets the variable, and a teardown as its owner.
assert(variables("#BB_LUA IN a\n#BB_LUA scratch 1G\n") == "BB_SCRATCH=/bb/job-7\n")
local teardowns = { ["#BB_LUA SCRATCH 1G\n"] = "teardown 7 1000", ["#BB_LUA IN scratch\n"] = "" }
for script, expected in pairs(teardowns) do
    local path = os.tmpname()
    local file = assert(io.open(path, "w"))
    assert(file:write(script))
    file:close()
    calls = {}
    assert(slurm_bb_job_teardown("7", path, "false", "1000") == slurm.SUCCESS)
    assert(table.concat(calls) == expected)
    os.remove(path)
end
io.popen = popen -- luacheck: ignore

-- The options of sbatch, with a stand-in for `bbctl slurm options`.
local errors, commands, reply = {}, {}, nil
function slurm.log_error(_, text)
    errors[#errors + 1] = text
end
rawset(os, "getenv", function() return reply end)
rawset(io, "popen", function(command)
    commands[#commands + 1] = command
    return { read = function() return reply end, close = function() end }
end)
dofile("cli_filter.lua")
local options = { type = "sbatch", nodes = "2-4", chdir = "/it's $(id)", bb = "#BB_LUA IN a" }
assert(slurm_cli_pre_submit(options, 0) == slurm.SUCCESS and #commands == 0)
reply = "#BB_LUA ADM_adhoc_nodes 1\n=0\n"
assert(slurm_cli_pre_submit(options, 0) == slurm.SUCCESS)
assert(options.bb == "#BB_LUA ADM_adhoc_nodes 1\n#BB_LUA IN a")
assert(commands[1]:find([[--nodes=4 --directory='/it'\''s $(id)' ]], 1, true), commands[1])
assert(slurm_cli_pre_submit(options, 1) == slurm.ERROR)
assert(slurm_cli_pre_submit({ type = "salloc" }, 0) == slurm.ERROR)
errors, reply = {}, "first\n100%s\n=1\n"
assert(slurm_cli_pre_submit(options, 0) == slurm.ERROR and table.concat(errors, "|") == "first|100%s")
