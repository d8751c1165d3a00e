// Agents that keep their conversations in LangGraph's Redis saver. In: PORT. Prints the number of finished turns, and
// ends with an error if a request fails or a search misses a checkpoint.
import assert from 'node:assert'
import { Annotation, START, StateGraph } from '@langchain/langgraph'
import { RedisSaver } from '@langchain/langgraph-checkpoint-redis'

const TURNS = 4
const CHECKPOINTS_PER_TURN = 3

const checkpointer = await RedisSaver.fromUrl(`redis://127.0.0.1:${process.env.PORT}`)
const State = Annotation.Root({ said: Annotation({ reducer: (all, more) => all.concat(more), default: () => [] }) })
const graph = new StateGraph(State).addNode('answer', () => ({ said: ['hello'] })).addEdge(START, 'answer')
const agent = graph.compile({ checkpointer })
const thread = number => ({ configurable: { thread_id: `thread${number}` } })
const checkpoints = async number => (await Array.fromAsync(agent.getStateHistory(thread(number), { limit: 100 }))).length

for (let turn = 0; ; turn++) {
  const number = Math.floor(turn / TURNS)
  const turns = (turn % TURNS) + 1
  assert.equal((await agent.invoke({ said: ['hi'] }, thread(number))).said.length, 2 * turns)
  assert.equal(await checkpoints(number), CHECKPOINTS_PER_TURN * turns)
  if (number > 0) assert.equal(await checkpoints(turn % number), CHECKPOINTS_PER_TURN * TURNS)
  console.log(turn + 1)
}
